import { existsSync } from 'node:fs';
import { join } from 'node:path';
import type { LaunchEnvironment } from '../launcher/launch-settings.js';
import type { ServerCommand } from '../../test/support/servers/server-process.js';
import { ThrowawayServer } from '../../test/support/servers/throwaway-server.js';
import { throwawayFolder } from '../databases/unprivileged-user.js';

const PROJECT = join(__dirname, '../..');
const BUILT_SHOP = join(PROJECT, 'dist/shop/demo/launcher/start.js');
/** The last buyer waits for all the others. On a busy machine, that takes longer than the shop's default allows. */
const LOCK_WAIT_TIME = 300_000;

/** The scripts that can be loaded into a server before the shop. */
export type Preload = 'arrival-stamp' | 'late-clock';

export interface ShopServerOptions {
  readonly environment: Partial<LaunchEnvironment>;
  readonly preload?: Preload;
}

/** Starts the built shop as `npm start` does, in a process of its own. */
export async function startShopServer(options: ShopServerOptions): Promise<ShopServer> {
  if (!existsSync(BUILT_SHOP)) throw new Error('The shop is not built: run "npm run build" first');
  const server = new ShopServer(options);
  await server.start();
  return server;
}

export function startShopServers(all: readonly ShopServerOptions[]): Promise<ShopServer[]> {
  return Promise.all(all.map(startShopServer));
}

export class ShopServer extends ThrowawayServer {
  constructor(private readonly options: ShopServerOptions) {
    super(throwawayFolder('shop'));
  }

  get url(): string {
    return `http://${this.host}:${this.port}`;
  }

  protected command(port: number): ServerCommand {
    const { environment, preload } = this.options;
    const settings = { LOCK_WAIT_TIME, ...environment, HOST: this.host, PORT: port };
    return {
      file: process.execPath,
      args: [...(preload ? ['--require', join(PROJECT, `demo/preload/${preload}.js`)] : []), BUILT_SHOP],
      cwd: this.folder,
      env: {
        // The scene must not depend on the caller's own environment.
        NODE_ENV: '',
        NODE_OPTIONS: '',
        ...Object.fromEntries(Object.entries(settings).map(([name, value]) => [name, String(value)])),
      },
      ready: /ready: (web|batch)/,
    };
  }
}
