import { Redis } from 'ioredis';
import { rmSync } from 'node:fs';
import { join } from 'node:path';
import { requireServer } from './server-package';
import type { ServerCommand } from './server-process';
import { ThrowawayServer } from './throwaway-server';
import { throwawayFolder } from '../../../demo/databases/unprivileged-user';

export interface RedisServerOptions {
  /** Further arguments, for example `['--appendonly', 'yes']`. */
  readonly args?: readonly string[];
}

/** A throwaway Redis on a free loopback port. It writes nothing to the disk while it runs. */
export async function startRedis(options: RedisServerOptions = {}): Promise<RedisServer> {
  requireServer('redis');
  const server = new RedisServer(options.args ?? []);
  await server.start();
  return server;
}

export class RedisServer extends ThrowawayServer {
  constructor(private args: readonly string[]) {
    super(throwawayFolder('redis'));
  }

  get url(): string {
    return `redis://${this.host}:${this.port}`;
  }

  /** Sends one command on a connection of its own. */
  async ask(command: string, ...args: readonly string[]): Promise<string> {
    const client = new Redis(this.url);
    client.on('error', () => undefined);
    try {
      return String(await client.call(command, ...args));
    } finally {
      client.disconnect();
    }
  }

  /** Restarts the server on the same port, with its data or empty. After `kill()`, only `--appendonly` keeps data. */
  async restart({ keepData, args = [] }: RedisServerOptions & { readonly keepData: boolean }): Promise<void> {
    this.args = [...this.args, ...args];
    if (keepData) await this.shutDown();
    else await this.forget();
    await this.launch();
  }

  protected command(port: number): ServerCommand {
    return {
      file: requireServer('redis'),
      args: [
        ...['--port', String(port), '--bind', this.host, '--dir', this.folder, '--daemonize', 'no'],
        // This rule never applies while it runs, but with a rule, SIGTERM saves the data.
        ...['--save', '31536000', '1000000000'],
        ...this.args,
      ],
      cwd: this.folder,
      ready: /Ready to accept connections/,
    };
  }

  private async forget(): Promise<void> {
    await this.kill();
    for (const file of ['dump.rdb', 'appendonlydir', 'appendonly.aof']) {
      rmSync(join(this.folder, file), { recursive: true, force: true });
    }
  }
}
