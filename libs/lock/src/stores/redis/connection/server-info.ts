/** Queries a Redis server during the handshake of a connection, to learn what it supports and whether it can keep locks. */
import { setTimeout as sleep } from 'node:timers/promises';
import type { Redis } from 'ioredis';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { fieldsOf, type ServerInfo } from '../../redis-server/eviction-watch.js';
import { replyTo, isErrorReply, refusedBy } from '../../redis-server/rejected-commands.js';

/** How long an attempt to connect waits while Redis is still loading its data from disk. */
const MAX_LOADING_WAIT_MS = 1_000;

/**
 * The interval between two checks whether Redis has finished loading its data. It is short, because a lease may be waiting to be renewed.
 */
const LOADING_POLL_MS = 25;

/** What a server says about itself at the handshake. */
export interface ServerMetadata {
  /** The fields of the server's reply to INFO. Empty if INFO is forbidden. */
  readonly info: ServerInfo;
  /** Redis' `run_id`, which changes with every start of the server. Undefined if INFO is forbidden. */
  readonly runId: string | undefined;
  /** When the server started, in milliseconds of Redis' clock. It is an estimate, and the real start may be slightly earlier. */
  readonly startedAt: number | undefined;
  /** Whether the server has been a replica at some time since it started. Redis reports that from version 7 on. */
  readonly wasReplica: boolean;
  /** Whether the server has sharded Pub/Sub, as Redis 7 does unless the commands were disabled. */
  readonly sharded: boolean;
  /** Whether this connection uses the protocol RESP3, in which Pub/Sub messages and replies can share one socket. */
  readonly resp3: boolean;
  /**
   * The id and address by which Redis knows this connection. If the connection breaks on the client's side only, the next connection passes
   * them to CLIENT KILL.
   */
  readonly client: { readonly id: string; readonly address: string } | undefined;
  readonly isCluster: boolean;
  /** Milliseconds of Redis' clock at the handshake. NaN where TIME is forbidden. */
  readonly now: number;
}

/**
 * Queries the server over a connection that has just been made.
 *
 * @throws {LockConfigurationError} the server can't keep a lock: it is too old.
 */
export async function queryServer(connection: Redis): Promise<ServerMetadata> {
  // Finds out whether ioredis speaks RESP2 or RESP3 on this connection (ioredis 5 doesn't say). The HELLO below must name that version,
  // because Dragonfly, a Redis-compatible server, switches to RESP2 on a HELLO without one.
  const { protocol } =
    (connection as { readonly condition?: { readonly protocol?: number } }).condition ?? {};
  const [info, hello, client, spublish, time] = await Promise.all([
    connection.info().catch(orElse('')),
    (connection.call('HELLO', protocol === 3 ? 3 : 2) as Promise<unknown[]>).catch(orElse([] as unknown[])),
    (connection.call('CLIENT', 'INFO') as Promise<string>).catch(orElse('')),
    (connection.call('COMMAND', 'INFO', 'SPUBLISH') as Promise<unknown[]>).catch(orElse(undefined)),
    connection.time().catch((error: Error) => {
      if (refusedBy(error) === undefined) throw error;
      return [];
    }),
  ]);
  const fields = fieldsOf(info);
  const clientFields = fieldsOf(client, ' ', '=');
  refuseUnfit(fields);
  const now = Number(time[0]) * 1_000 + Math.floor(Number(time[1]) / 1_000);
  const uptime = fields.get('uptime_in_seconds');
  const [id, address] = [clientFields.get('id'), clientFields.get('addr')];
  const version = Number.parseInt(fields.get('redis_version') ?? '7', 10);
  const valueOf = (field: string): unknown => hello[hello.indexOf(field) + 1];
  return {
    info: fields,
    runId: fields.get('run_id'),
    startedAt: uptime === undefined ? undefined : now - Number(uptime) * 1_000,
    wasReplica: Number(fields.get('total_net_repl_input_bytes')) > 0,
    // Trusts COMMAND INFO over the version number, because a server replies with null for a command that it lacks, whatever version it
    // claims. The version decides only if COMMAND is forbidden.
    sharded: spublish === undefined ? version >= 7 : Array.isArray(spublish[0]),
    resp3: Number(valueOf('proto')) === 3,
    client: id !== undefined && address !== undefined ? { id, address } : undefined,
    // The reply to HELLO also tells whether the server is a Cluster node. An ACL can forbid INFO, but not HELLO.
    isCluster: fields.get('cluster_enabled') === '1' || valueOf('mode') === 'cluster',
    now,
  };
}

/**
 * Returns a `catch` handler that gives a default value if Redis rejects an optional command. It rethrows if the connection broke or the
 * server isn't ready, because the handshake has to fail then.
 */
function orElse<T>(instead: T): (error: Error) => T {
  return (error) => {
    if (!isErrorReply(error) || /^(LOADING|NOAUTH|MASTERDOWN)/.test(error.message)) throw error;
    return instead;
  };
}

function refuseUnfit(fields: ServerInfo): void {
  const version = fields.get('redis_version');
  if (version !== undefined && Number.parseInt(version, 10) < 6) {
    throw new LockConfigurationError(
      `The lock needs Redis 6 or later, but the server is ${version}. Use a newer server.`,
    );
  }
  if (isReplica(fields)) throw new ReplicaError();
}

/**
 * Waits a while for the server to load its data, and resolves to whether it has. It checks with a script, because an ACL may forbid INFO.
 */
export async function awaitData(connection: Redis): Promise<boolean> {
  const endsAt = performance.now() + MAX_LOADING_WAIT_MS;
  while (saysLoading(await replyTo(connection.eval('return 0', 0)))) {
    if (performance.now() >= endsAt) return false;
    await sleep(LOADING_POLL_MS);
  }
  return true;
}

export function saysLoading(reply: unknown): boolean {
  return String(reply).startsWith('LOADING');
}

export function isReplica(info: ServerInfo): boolean {
  return (info.get('role') ?? 'master') !== 'master';
}

/** The address leads to a replica, as it does for a while after a failover. */
export class ReplicaError extends Error {
  constructor() {
    super("the server is a replica and can't be written to");
  }
}
