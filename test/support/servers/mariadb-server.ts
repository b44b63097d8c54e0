import { randomBytes } from 'node:crypto';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { createConnection } from 'mysql2/promise';
import { findProgram } from '../../../demo/databases/find-program';
import { runTool } from '../../../demo/databases/run-tool';
import { requireChosen } from './chosen-databases';
import { requireServer } from './server-package';
import { copyEmptyData, IS_TEST, serverFolder } from './server-data';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';
import { type SystemUser, unprivilegedUser } from '../../../demo/databases/unprivileged-user';

export interface MariadbServerOptions {
  /** Further arguments, for example `['--max-connections=20']`. */
  readonly args?: readonly string[];
}

/** An empty throwaway MariaDB on a free loopback port. */
export async function startMariadb(options: MariadbServerOptions = {}): Promise<MariadbServer> {
  requireChosen('mariadb');
  requireServer('mariadb');
  const server = new MariadbServer(unprivilegedUser('mysql'), options.args ?? []);
  await server.start();
  return server;
}

/** Less to copy and to allocate. The benchmarks measure with the usual sizes. */
const SIZES = IS_TEST
  ? ['--innodb-log-file-size=16M', '--aria-pagecache-buffer-size=8M', '--key-buffer-size=1M']
  : [];

export class MariadbServer extends ThrowawayServer {
  readonly user = 'lock';
  readonly password = randomBytes(12).toString('hex');
  readonly database = 'lock';
  private readonly data: string;

  constructor(
    private readonly systemUser: SystemUser | undefined,
    private readonly args: readonly string[],
  ) {
    super(serverFolder('mariadb', systemUser));
    this.data = join(this.folder, 'data');
  }

  get url(): string {
    return this.urlOf(this.database);
  }

  /** Makes an empty database and returns its address. */
  createDatabase(name = `db_${randomBytes(6).toString('hex')}`): Promise<string> {
    return createMariadbDatabase(this.url, name);
  }

  /** Restarts the server on the same port with its data. */
  async restart(): Promise<void> {
    await this.shutDown();
    await this.launch();
  }

  protected override async prepare(): Promise<void> {
    const args = ['--no-defaults', '--auth-root-authentication-method=normal', '--skip-test-db', ...SIZES];
    const user = this.systemUser;
    await copyEmptyData({ name: 'mariadb', program: requireServer('mariadb'), args, user }, this.data, () =>
      runTool({
        file: findProgram('mariadb-install-db') ?? 'mariadb-install-db',
        args: [...args, `--datadir=${this.data}`, this.ownTemporaryFolder],
        cwd: this.folder,
        user,
      }),
    );
    writeFileSync(
      join(this.folder, 'users.sql'),
      `CREATE USER IF NOT EXISTS '${this.user}'@'%' IDENTIFIED BY '${this.password}';
GRANT ALL PRIVILEGES ON *.* TO '${this.user}'@'%' WITH GRANT OPTION;
CREATE DATABASE IF NOT EXISTS \`${this.database}\`;
`,
    );
  }

  protected command(port: number): ServerCommand {
    return {
      file: requireServer('mariadb'),
      args: [
        ...[
          '--no-defaults',
          `--datadir=${this.data}`,
          this.ownTemporaryFolder,
          // Relative to the data, because the temporary folder of macOS is too long for the path of a socket.
          '--socket=socket',
        ],
        ...[`--pid-file=${join(this.folder, 'pid')}`, `--port=${port}`, `--bind-address=${this.host}`],
        ...['--skip-name-resolve', `--init-file=${join(this.folder, 'users.sql')}`],
        // Faster. Only a crash of the machine loses data.
        ...[
          '--innodb-flush-log-at-trx-commit=0',
          '--innodb-flush-method=nosync',
          '--innodb-buffer-pool-size=32M',
        ],
        ...SIZES,
        ...this.args,
      ],
      cwd: this.folder,
      user: this.systemUser,
      ready: /ready for connections/,
    };
  }

  /** Servers that are installed at the same moment give their temporary tables the same names. */
  private get ownTemporaryFolder(): string {
    return `--tmpdir=${this.folder}`;
  }

  private urlOf(database: string): string {
    return `mariadb://${this.user}:${this.password}@${this.host}:${this.port}/${database}`;
  }
}

/** Creates an empty database on this MariaDB or MySQL, and returns its address. */
export async function createMariadbDatabase(url: string, name: string): Promise<string> {
  await administer(url, 'CREATE DATABASE ??', name);
  const address = new URL(url);
  address.pathname = `/${name}`;
  return address.href;
}

export function dropMariadbDatabase(url: string, name: string): Promise<void> {
  return administer(url, 'DROP DATABASE ??', name);
}

async function administer(url: string, statement: string, name: string): Promise<void> {
  const connection = await createConnection(url);
  try {
    // A failed test may have left a transaction open, and the server would wait a day for it.
    await connection.query('SET lock_wait_timeout = 30');
    await connection.query(statement, [name]);
  } finally {
    await connection.end();
  }
}
