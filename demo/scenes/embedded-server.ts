import { join } from 'node:path';
import { throwawayFolder } from '../databases/unprivileged-user.js';
import type { ServerCommand } from '../../test/support/servers/server-process.js';
import { ThrowawayServer } from '../../test/support/servers/throwaway-server.js';

const PROGRAM = join(__dirname, '../../node_modules/.bin/pglite-server');

/** An empty PGlite. It has its own process, because its queries would block the buyers and the load balancer. */
export class EmbeddedServer extends ThrowawayServer {
  constructor() {
    super(throwawayFolder('pglite'));
  }

  get url(): string {
    return `postgres://postgres@${this.host}:${this.port}/postgres`;
  }

  protected command(port: number): ServerCommand {
    return {
      file: process.execPath,
      args: [PROGRAM, `--host=${this.host}`, `--port=${port}`, '--max-connections=100'],
      cwd: this.folder,
      env: { NODE_OPTIONS: '' },
      ready: /listening on/,
    };
  }
}
