import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { freePort } from '../../../demo/databases/free-port';
import { throwawayFolder, unprivilegedUser } from '../../../demo/databases/unprivileged-user';
import type { PostgresServer } from './postgres-server';
import { requireServer } from './server-package';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';

type Settings = Readonly<Record<string, string | number>>;

/** A throwaway Pgpool-II before a primary and its standby. It sends every read that it may balance to the standby. */
export async function startPgpool(
  primary: PostgresServer,
  standby: PostgresServer,
  settings: Settings = {},
): Promise<PgpoolServer> {
  const server = new PgpoolServer(requireServer('pgpool'), primary, standby, {
    pcp_port: await freePort(),
    ...settings,
  });
  await server.start();
  return server;
}

export class PgpoolServer extends ThrowawayServer {
  constructor(
    private readonly program: string,
    private readonly primary: PostgresServer,
    private readonly standby: PostgresServer,
    private readonly settings: Settings,
    private readonly systemUser = unprivilegedUser('postgres'),
  ) {
    super(throwawayFolder('pgpool', systemUser));
  }

  get url(): string {
    return Object.assign(new URL(this.primary.url), { host: `${this.host}:${this.port}` }).href;
  }

  protected command(port: number): ServerCommand {
    const { folder, host, primary, standby } = this;
    // Their names differ between the versions, and Pgpool ignores those that it doesn't know.
    const folders = [
      'socket_dir',
      'unix_socket_directories',
      'pcp_socket_dir',
      'wd_ipc_socket_dir',
      'logdir',
      'work_dir',
    ];
    const settings: Settings = {
      ...Object.fromEntries(folders.map((name) => [name, folder])),
      ...{ listen_addresses: host, port, pcp_listen_addresses: host, pid_file_name: join(folder, 'pid') },
      ...{ backend_clustering_mode: 'streaming_replication', load_balance_mode: 'on' },
      ...{ backend_hostname0: primary.host, backend_port0: primary.port, backend_weight0: 0 },
      ...{ backend_hostname1: standby.host, backend_port1: standby.port, backend_weight1: 1 },
      ...{ sr_check_user: primary.user, sr_check_password: primary.password },
      ...{ pool_passwd: '', allow_clear_text_frontend_auth: 'on', num_init_children: 32, max_pool: 1 },
      ...this.settings,
    };
    const lines = Object.entries(settings).map(([name, value]) => `${name} = '${value}'\n`);
    writeFileSync(join(folder, 'pgpool.conf'), lines.join(''), { mode: 0o644 });
    writeFileSync(join(folder, 'pcp.conf'), '', { mode: 0o644 });
    return {
      file: this.program,
      args: ['-n', '-f', join(folder, 'pgpool.conf'), '-F', join(folder, 'pcp.conf')],
      cwd: folder,
      user: this.systemUser,
      ready: /successfully started/,
      // SIGTERM would wait for all clients.
      stopSignal: 'SIGINT',
    };
  }
}
