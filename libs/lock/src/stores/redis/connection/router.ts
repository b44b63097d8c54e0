/**
 * A **router** knows which Redis server has a key, and keeps a connection to each server. This file has the interface, and the router for a
 * single server. `cluster-router.ts` has the one for a Cluster.
 */
import { unreachable } from '../lock-route.js';
import type { Servers } from '../lock-route.types.js';
import type { ConnectionSource } from './connection-source.js';
import { Connector, type ConnectorUser, type SharedSettings } from './connector.js';

/** The callbacks that receive the connection events and Pub/Sub messages of all Redis servers that store locks. */
export interface RouterUser extends Omit<ConnectorUser, 'failed' | 'suspected'> {
  /** Called when the Cluster's slots were read again, so locks may have moved to other servers. */
  rerouted(): void;
}

export interface RouterSettings extends SharedSettings {
  /** The Pub/Sub channel on which this process is told that it got a lock. Not used on a Cluster, where each lock has its own channel. */
  readonly inbox: string;
}

/** Knows which Redis server stores each lock, and keeps a connection to each server open. */
export interface Router extends Servers {
  /** Whether the last attempt to reach Redis failed. */
  readonly isDown: boolean;
  readonly connectors: readonly Connector[];
  serverOf(state: string): Connector | undefined;
  /** Begins to connect. Resolves when the first attempt has succeeded or failed. */
  start(): Promise<void>;
  /** Reconnects at once if the address last led to a replica, and returns whether it does. See {@link Connector.seekPrimary}. */
  seekPrimary(): boolean;
  close(): void;
}

/**
 * A new connection tests its Redis permissions on this many made-up keys, unless Redis is a Cluster. The four keys fall into different
 * quarters of the hash slots, so that they reach different shards if the server is really a proxy.
 */
const SPREAD_KEYS = 4;

/** The router for a Redis that is no Cluster: all locks are on one server, or on the master that Sentinel names. */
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
        // Only a Cluster node ends subscriptions by itself. If it happens here anyway, the connection is closed, and the next one
        // subscribes again.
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
