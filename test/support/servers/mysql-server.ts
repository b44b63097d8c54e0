import { randomBytes } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { createConnection, type RowDataPacket } from 'mysql2/promise';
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

/** Each selects the statements that remove one kind of thing which a test can leave. Users go first, so that no session follows. */
const REMOVALS = [
  "SELECT CONCAT('DROP USER ', QUOTE(user), '@', QUOTE(host)) FROM mysql.user WHERE user NOT REGEXP '^(root|admin|mysql[.].*)$'",
  "SELECT CONCAT('KILL ', id) FROM information_schema.PROCESSLIST WHERE user NOT IN ('admin', 'event_scheduler')",
  `SELECT CONCAT('DROP DATABASE ', sys.quote_identifier(schema_name)) FROM information_schema.SCHEMATA
    WHERE schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')`,
];

const newPassword = (): string => randomBytes(12).toString('hex');

export class MysqlServer extends ThrowawayServer {
  private password = newPassword();
  private readonly adminPassword = newPassword();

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

  /** Makes it as it was after its start. Its {@link url} changes, so that earlier clients stay out. */
  async empty(): Promise<void> {
    const admin = await createConnection({
      uri: `mysql://admin:${this.adminPassword}@${this.host}:${this.port}`,
      ssl: { rejectUnauthorized: false },
      rowsAsArray: true,
      multipleStatements: true,
    });
    try {
      await admin.query('SET lock_wait_timeout = 30');
      for (const removal of REMOVALS)
        for (const row of (await admin.query<RowDataPacket[]>(removal))[0])
          await admin.query(String(row[0])).catch((error: NodeJS.ErrnoException) => {
            if (error.code !== 'ER_NO_SUCH_THREAD') throw error;
          });
      this.password = newPassword();
      await admin.query(this.users);
    } finally {
      admin.destroy();
    }
    await cachePassword(this.url);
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
    writeFileSync(join(this.folder, 'users.sql'), this.users);
  }

  private get users(): string {
    return `CREATE DATABASE IF NOT EXISTS \`lock\`;
CREATE USER IF NOT EXISTS 'lock' IDENTIFIED BY '${this.password}';
GRANT ALL ON \`lock\`.* TO 'lock' WITH GRANT OPTION;
GRANT ALL ON \`db_%\`.* TO 'lock' WITH GRANT OPTION;
GRANT PROCESS, CREATE USER ON *.* TO 'lock';
CREATE USER IF NOT EXISTS 'admin' IDENTIFIED BY '${this.adminPassword}';
GRANT ALL ON *.* TO 'admin' WITH GRANT OPTION;
`;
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
