import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { throwawayFolder, unprivilegedUser } from '../../../demo/databases/unprivileged-user';
import { requireServer } from './server-package';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';

/** A throwaway PgBouncer in transaction mode before this database. Its clients take turns on two sessions. */
export async function startPgbouncer(url: string, poolSize = 2): Promise<PgbouncerServer> {
  const server = new PgbouncerServer(requireServer('pgbouncer'), new URL(url), poolSize);
  await server.start();
  return server;
}

export class PgbouncerServer extends ThrowawayServer {
  constructor(
    private readonly program: string,
    private readonly target: URL,
    private readonly poolSize: number,
    private readonly systemUser = unprivilegedUser('postgres'),
  ) {
    super(throwawayFolder('pgbouncer', systemUser));
  }

  get url(): string {
    return Object.assign(new URL(this.target), { host: `${this.host}:${this.port}` }).href;
  }

  protected command(port: number): ServerCommand {
    const { folder, target } = this;
    const login = [target.username, target.password].map((part) => `"${decodeURIComponent(part)}"`);
    writeFileSync(join(folder, 'users.txt'), `${login.join(' ')}\n`, { mode: 0o644 });
    const settings = [
      ...['[databases]', `* = host=${target.hostname} port=${target.port || 5432}`, '[pgbouncer]'],
      ...[`listen_addr = ${this.host}`, `listen_port = ${port}`, 'unix_socket_dir ='],
      ...['auth_type = plain', 'auth_file = users.txt'],
      ...['pool_mode = transaction', `default_pool_size = ${this.poolSize}`, 'server_round_robin = 1'],
    ];
    writeFileSync(join(folder, 'pgbouncer.ini'), `${settings.join('\n')}\n`, { mode: 0o644 });
    return {
      file: this.program,
      args: ['pgbouncer.ini'],
      cwd: folder,
      user: this.systemUser,
      ready: /process up/,
    };
  }
}
