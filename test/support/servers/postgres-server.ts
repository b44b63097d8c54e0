import { writeFileSync } from 'node:fs';
import { randomBytes } from 'node:crypto';
import { dirname, join } from 'node:path';
import { Client } from 'pg';
import { runTool } from '../../../demo/databases/run-tool';
import { postgresPrograms } from '../../../demo/databases/throwaway-postgres';
import { requireChosen } from './chosen-databases';
import { copyEmptyData, serverFolder } from './server-data';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';
import { type SystemUser, unprivilegedUser } from '../../../demo/databases/unprivileged-user';
import { requireServer } from './server-package';

export interface PostgresServerOptions {
  /** Further settings, for example `{ max_connections: '20' }`. */
  readonly settings?: Readonly<Record<string, string>>;
  /** Makes it a streaming standby of this server, with the same users. */
  readonly standbyOf?: PostgresServer;
}

/** An empty throwaway PostgreSQL on a free loopback port. */
export async function startPostgres(options: PostgresServerOptions = {}): Promise<PostgresServer> {
  requireChosen('postgres');
  requireServer('postgresql');
  const user = unprivilegedUser('postgres');
  const server = new PostgresServer(user, options.settings ?? {}, options.standbyOf);
  await server.start();
  return server;
}

/** Faster. Only a crash of the machine loses data. */
const SETTINGS: Readonly<Record<string, string>> = {
  fsync: 'off',
  full_page_writes: 'off',
  listen_addresses: '127.0.0.1',
  unix_socket_directories: '',
  shared_buffers: '32MB',
  max_connections: '100',
  timezone: 'UTC',
};

export class PostgresServer extends ThrowawayServer {
  readonly user = 'postgres';
  readonly password: string;
  readonly database = 'postgres';
  /**
   * `end()` of a pool of `pg` resolves before its sessions have ended. After SIGINT, those would send an error, which a pool without a
   * listener throws. After SIGQUIT, they send only a warning.
   */
  protected override readonly finalSignal = 'SIGQUIT';
  private readonly data: string;
  private readonly programs = postgresPrograms();

  constructor(
    private readonly systemUser: SystemUser | undefined,
    private readonly settings: Readonly<Record<string, string>>,
    private readonly primary?: PostgresServer,
  ) {
    super(serverFolder('postgres', systemUser));
    this.password = primary?.password ?? randomBytes(12).toString('hex');
    this.data = join(this.folder, 'data');
  }

  get url(): string {
    return this.urlOf(this.database);
  }

  /** Makes an empty database and returns its address. */
  createDatabase(name = `db_${randomBytes(6).toString('hex')}`): Promise<string> {
    return createPostgresDatabase(this.url, name);
  }

  /** Restarts the server on the same port with its data. */
  async restart(): Promise<void> {
    await this.shutDown();
    await this.launch();
  }

  protected override async prepare(): Promise<void> {
    const { initdb, postgres } = this.programs;
    const place = { cwd: this.folder, env: { LC_ALL: 'C' }, user: this.systemUser };
    if (this.primary !== undefined) {
      const copy = [
        '--dbname',
        this.primary.url,
        '--pgdata',
        this.data,
        '--write-recovery-conf',
        '--checkpoint=fast',
        '--no-sync',
      ];
      await runTool({ file: join(dirname(initdb), 'pg_basebackup'), args: copy, ...place });
      return;
    }
    const args = [
      '--username',
      this.user,
      '--auth',
      'scram-sha-256',
      '--encoding',
      'UTF8',
      '--no-locale',
      '--no-sync',
    ];
    await copyEmptyData({ name: 'postgres', program: initdb, args, user: this.systemUser }, this.data, () => {
      const passwordFile = join(this.folder, 'password');
      writeFileSync(passwordFile, this.password, { mode: 0o644 });
      return runTool({
        file: initdb,
        args: [...args, '--pgdata', this.data, '--pwfile', passwordFile],
        ...place,
      });
    });
    // The copy has the password of the server that it was made for.
    const statement = join(this.folder, 'password.sql');
    writeFileSync(statement, `ALTER USER ${this.user} PASSWORD '${this.password}'\n`, { mode: 0o644 });
    const alone = '"$0" --single -F -c exit_on_error=on -c shared_buffers=1MB -D "$1" postgres < "$2"';
    await runTool({ file: '/bin/sh', args: ['-c', alone, postgres, this.data, statement], ...place });
  }

  protected command(port: number): ServerCommand {
    const settings = Object.entries({ ...SETTINGS, ...this.settings, port: String(port) });
    return {
      file: this.programs.postgres,
      args: ['-D', this.data, ...settings.flatMap(([name, value]) => ['-c', `${name}=${value}`])],
      cwd: this.folder,
      env: { LC_ALL: 'C' },
      user: this.systemUser,
      ready: /database system is ready to accept (read.only )?connections/,
      // SIGTERM would wait for all clients, and some may be paused.
      stopSignal: 'SIGINT',
    };
  }

  private urlOf(database: string): string {
    return `postgres://${this.user}:${this.password}@${this.host}:${this.port}/${database}`;
  }
}

/** Creates an empty database on this server, and returns its address. */
export async function createPostgresDatabase(url: string, name: string): Promise<string> {
  await administer(url, (client) => `CREATE DATABASE ${client.escapeIdentifier(name)}`);
  const address = new URL(url);
  address.pathname = `/${name}`;
  return address.href;
}

/** Drops a database, and ends its connections. The server first gives them five seconds, so that closing ones get no error. */
export function dropPostgresDatabase(url: string, name: string): Promise<void> {
  const drop = (options: string): Promise<void> =>
    administer(url, (client) => `DROP DATABASE ${client.escapeIdentifier(name)} ${options}`);
  return drop('').catch(() => drop('WITH (FORCE)'));
}

async function administer(url: string, statement: (client: Client) => string): Promise<void> {
  const client = new Client({ connectionString: url });
  await client.connect();
  try {
    await client.query(statement(client));
  } finally {
    await client.end();
  }
}
