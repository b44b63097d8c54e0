import { randomBytes } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { createConnection } from 'mysql2/promise';
import { runTool } from '../../../demo/databases/run-tool';
import { requireChosen } from './chosen-databases';
import { copyEmptyData, serverFolder } from './server-data';
import { requireServer } from './server-package';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';

/** An empty throwaway MySQL on a free loopback port, with its binary log on. */
export async function startMysql({
  args = [],
}: { readonly args?: readonly string[] } = {}): Promise<MysqlServer> {
  requireChosen('mysql');
  const server = new MysqlServer(requireServer('mysql'), args);
  await server.start();
  return server;
}

/** Logs in once over TLS, so that MySQL caches the password. Without that, mysql2 refuses a login without TLS. */
export async function cachePassword(url: string): Promise<void> {
  // Without its database, for which a new user has no rights yet.
  const uri = new URL('/', url).href;
  await (await createConnection({ uri, ssl: { rejectUnauthorized: false } })).end();
}

/** Small and fast. Only a crash of the machine loses data. */
const SETTINGS = [
  '--no-defaults',
  // Lets the user create functions without SUPER.
  '--log-bin-trust-function-creators=ON',
  ...(process.getuid?.() === 0 ? ['--user=root'] : []),
  ...['--loose-innodb-redo-log-capacity=16M', '--innodb-buffer-pool-size=32M', '--performance-schema=OFF'],
  '--innodb-log-buffer-size=4M',
  ...[
    '--innodb-flush-method=nosync',
    // Small, but not off: a server that is killed in the middle of a page's write would not start again.
    '--innodb-doublewrite-pages=4',
    '--innodb-flush-log-at-trx-commit=0',
    '--sync-binlog=0',
  ],
  ...[
    '--innodb-log-writer-threads=OFF',
    '--character-set-server=utf8mb4',
    '--collation-server=utf8mb4_0900_ai_ci',
  ],
];

export class MysqlServer extends ThrowawayServer {
  private readonly password = randomBytes(12).toString('hex');

  constructor(
    private readonly program: string,
    private readonly args: readonly string[],
  ) {
    super(serverFolder('mysql'));
  }

  /** A user as a managed server has it, without SUPER. Tests may also create users, and databases that begin with `db_`. */
  get url(): string {
    return `mysql://lock:${this.password}@${this.host}:${this.port}/lock`;
  }

  /** Restarts the server on the same port with its data. */
  async restart(): Promise<void> {
    await this.shutDown();
    await this.launch();
  }

  /** A shutdown takes seconds, to save data that is removed next. */
  override async stop(): Promise<void> {
    await this.kill();
    await super.stop();
  }

  protected override async launch(): Promise<void> {
    await super.launch();
    await cachePassword(this.url);
  }

  protected override async prepare(): Promise<void> {
    const data = join(this.folder, 'data');
    const args = [...SETTINGS, '--initialize-insecure'];
    await copyEmptyData({ name: 'mysql', program: this.program, args }, data, () =>
      runTool({ file: this.program, args: [...args, `--datadir=${data}`] }),
    );
    writeFileSync(
      join(this.folder, 'users.sql'),
      `CREATE DATABASE IF NOT EXISTS \`lock\`;
CREATE USER IF NOT EXISTS 'lock' IDENTIFIED BY '${this.password}';
GRANT ALL ON \`lock\`.* TO 'lock' WITH GRANT OPTION;
GRANT ALL ON \`db_%\`.* TO 'lock' WITH GRANT OPTION;
GRANT PROCESS, CREATE USER ON *.* TO 'lock';
`,
    );
  }

  protected command(port: number): ServerCommand {
    const { folder } = this;
    return {
      file: this.program,
      args: [
        ...SETTINGS,
        ...[
          `--datadir=${join(folder, 'data')}`,
          `--tmpdir=${folder}`,
          `--init-file=${join(folder, 'users.sql')}`,
        ],
        ...[
          `--port=${port}`,
          `--bind-address=${this.host}`,
          '--socket=socket',
          '--mysqlx=OFF',
          '--skip-name-resolve',
        ],
        ...this.args,
      ],
      cwd: folder,
      ready: /ready for connections/,
    };
  }
}
