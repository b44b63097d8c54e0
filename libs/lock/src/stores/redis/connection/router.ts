/**
 * A **router** knows which Redis server has a key, and keeps a connection to each server. This file has the interface, and the router for a
 * single server. `cluster-router.ts` has the one for a Cluster.
 */
import { unreachable } from '../lock-route.js';
import type { Servers } from '../lock-route.types.js';
import type { ConnectionSource } from './connection-source.js';
import { Connector, type ConnectorUser, type SharedSettings } from './connector.js';

/** Callbacks of a {@link Router}. */
export interface RouterUser extends Omit<ConnectorUser, 'failed' | 'suspected'> {
  /** Locks may have moved to other servers. */
  rerouted(): void;
}

export interface RouterSettings extends SharedSettings {
  /** The inbox of this process, where one serves all locks. */
  readonly inbox: string;
}

/** Keeps connections to all servers open. */
export interface Router extends Servers {
  /** Whether the last attempt to reach Redis failed. */
  readonly isDown: boolean;
  readonly connectors: readonly Connector[];
  serverOf(state: string): Connector | undefined;
  /** Begins to connect. Resolves when the first attempt has succeeded or failed. */
  start(): Promise<void>;
  /** See {@link Connector.seekPrimary}. */
  seekPrimary(): boolean;
  close(): void;
}

/** Number of keys at the start of a trial whose slots cover each quarter of the range. */
const SPREAD_KEYS = 4;

/** One server, or the master that Sentinel names. */
export class SingleRouter implements Router {
  readonly isCluster = false;
  private readonly server: Connector;

  constructor(source: ConnectionSource, settings: RouterSettings, user: RouterUser) {
    this.server = new Connector(
      {
        ...settings,
        address: source.address,
        connect: () => source.connection(),
        isCluster: false,
        chooseKeys: (keys) => Promise.resolve(keys.slice(0, SPREAD_KEYS)),
      },
      {
        connected: (server) => user.connected(server),
        disconnected: (server, reason) => user.disconnected(server, reason),
        suspected: () => undefined,
        failed: (server, error) => user.disconnected(server, unreachable(error)),
        // Only a Cluster does that.
        unsubscribed: (server) => server.connection?.end(new Error('the inbox was unsubscribed')),
        received: (channel, message) => user.received(channel, message),
      },
    );
  }

  get connectors(): readonly Connector[] {
    return [this.server];
  }

  get lastError(): Error | undefined {
    return this.server.lastError;
  }

  get isDown(): boolean {
    return this.server.isDown;
  }

  start(): Promise<void> {
    return this.server.start();
  }

  seekPrimary(): boolean {
    return this.server.seekPrimary();
  }

  serverOf(): Connector {
    return this.server;
  }

  serverAt(): undefined {
    return undefined;
  }

  refresh(): void {}

  close(): void {
    this.server.close();
  }
}
