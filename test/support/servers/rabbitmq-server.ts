import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { findProgram } from '../../../demo/databases/find-program';
import { freePort } from '../../../demo/databases/free-port';
import { throwawayFolder } from '../../../demo/databases/unprivileged-user';
import { MissingServer, requireServer } from './server-package';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';

/** An empty throwaway RabbitMQ on a free loopback port. */
export async function startRabbitmq(): Promise<RabbitmqServer> {
  const program = requireServer('rabbitmq');
  const epmd = findProgram('epmd');
  if (epmd === undefined) throw new MissingServer('rabbitmq');
  const portMapper = new PortMapper(epmd);
  await portMapper.start();
  const server = new RabbitmqServer(program, portMapper, await freePort());
  await server.start();
  return server;
}

/** Erlang's `epmd`. Otherwise RabbitMQ starts one that listens on every address and outlives it. */
class PortMapper extends ThrowawayServer {
  constructor(private readonly program: string) {
    super(throwawayFolder('epmd'));
  }

  protected command(port: number): ServerCommand {
    const args = ['-d', '-port', String(port), '-address', this.host];
    return { file: this.program, args, cwd: this.folder, ready: /epmd running/ };
  }
}

export class RabbitmqServer extends ThrowawayServer {
  /** @param nodePort - for other nodes of Erlang. There are none, but RabbitMQ always listens for them. */
  constructor(
    private readonly program: string,
    private readonly portMapper: ThrowawayServer,
    private readonly nodePort: number,
  ) {
    super(throwawayFolder('rabbitmq'));
  }

  get url(): string {
    return `amqp://${this.host}:${this.port}`;
  }

  /** A shutdown takes seconds, to save data that is removed next. */
  override async stop(): Promise<void> {
    await this.kill();
    await super.stop();
    await this.portMapper.stop();
  }

  protected command(port: number): ServerCommand {
    const { folder, host } = this;
    const config = join(folder, 'rabbitmq.conf');
    writeFileSync(config, `listeners.tcp.1 = ${host}:${port}\n`);
    return {
      file: this.program,
      args: ['-noinput', '+S', '1', '+sbwt', 'none', '-kernel', 'inet_dist_use_interface', '{127,0,0,1}'],
      cwd: folder,
      env: {
        HOME: folder,
        ERL_EPMD_ADDRESS: host,
        ERL_EPMD_PORT: String(this.portMapper.port),
        // With it, the script becomes the server instead of its parent.
        RABBITMQ_ALLOW_INPUT: 'true',
        RABBITMQ_NODENAME: 'lock@localhost',
        RABBITMQ_DIST_PORT: String(this.nodePort),
        RABBITMQ_CONFIG_FILE: config,
        RABBITMQ_CONF_ENV_FILE: join(folder, 'rabbitmq-env.conf'),
        RABBITMQ_ENABLED_PLUGINS_FILE: join(folder, 'plugins'),
        RABBITMQ_MNESIA_BASE: join(folder, 'data'),
        RABBITMQ_LOG_BASE: folder,
        RABBITMQ_LOGS: '-',
      },
      ready: /Server startup complete/,
    };
  }
}
