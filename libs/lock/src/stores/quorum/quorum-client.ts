/**
 * Talks to the Redis masters of `quorumLock()`. It owns their connections, sends commands through the package `redlock`, and counts votes.
 */
import { randomBytes, randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Redis, RedisOptions } from 'ioredis';
// @ts-expect-error: the package has types, but its `exports` hide them. What is used of it is declared below.
import * as redlock from 'redlock';
import { LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import { Logger } from '../../utils/logger.js';
import { exportOf, unsupportedPackageError } from '../../contracts/options/optional-packages.js';
import { withoutSecrets } from '../../utils/secrets.js';
import { EvictionWatch, fieldsOf } from '../redis-server/eviction-watch.js';
import { newRedis } from '../redis-server/ioredis-compatibility.js';
import { addressOf, followLogin, type CurrentOptions } from '../redis-server/redis-address.js';
import {
  adviceOnRefusal,
  CUT_OFF_CAUSES,
  isCutOff,
  isErrorReply,
  MissingRights,
  refusedIn,
  tryCommands,
} from '../redis-server/rejected-commands.js';

/** The connection options and the key prefix of one Redis master of the quorum. */
export interface QuorumNode {
  readonly options: CurrentOptions;
  readonly prefix: string;
}

/** The checked options of `quorumLock()`. All durations are milliseconds. */
export interface QuorumSettings {
  readonly nodes: readonly QuorumNode[];
  readonly nodeTimeout: number;
  readonly eviction: 'refuse' | 'accept';
  readonly resources: readonly string[];
  /** The shortest and the longest time that a waiter sleeps between two tries to take the lock. */
  readonly minPause: number;
  readonly maxPause: number;
}

/** A lock as the package `redlock` sees it. Its `expiration` is a time of the wall clock. */
export interface RedlockLock {
  readonly resources: readonly string[];
  readonly value: string;
  readonly expiration: number;
  readonly attempts: readonly Promise<RedlockVotes>[];
}

/** The fields of a lock that the package `redlock` needs to extend or release it. */
export type RedlockClaim = Pick<RedlockLock, 'resources' | 'value' | 'expiration'>;

interface RedlockClient {
  extend(lock: RedlockClaim, duration: number): Promise<RedlockLock>;
  release(lock: RedlockClaim): Promise<unknown>;
}

const RedlockPackage = exportOf(redlock as object, 'default') as new (
  clients: readonly Redis[],
  settings: { readonly retryCount: number; readonly driftFactor: number },
  scripts?: { readonly extendScript: () => string },
) => RedlockClient;

/**
 * Checks that the installed package `redlock` has version 5 or later. Older versions can't tell a Redis node that refuses the lock from one
 * that is down.
 *
 * @throws {LockConfigurationError} the installed `redlock` is too old.
 */
function checkRedlock(): void {
  if (RedlockPackage === undefined || exportOf(redlock as object, 'ResourceLockedError') === undefined) {
    throw unsupportedPackageError(
      'quorumLock()',
      'redlock',
      "the installed one doesn't report how each node voted. Code that uses redlock 4 must change for version 5, and redisLock() needs no redlock",
    );
  }
}

/**
 * The Lua script that takes a lock on one Redis node, by storing a random value under its key. It also succeeds if the key already has that
 * value, so that a resent command isn't blocked by the first one.
 *
 * The script is run through `extend()` of the package `redlock`, because `extend()` lets this library choose the value. The package's
 * `acquire()` would pick a new, hidden value each time.
 *
 * KEYS: the lock. ARGV: its value, milliseconds. Returns 1 if the lock has that value now.
 */
const TAKE_SCRIPT = `
  if redis.call('exists', KEYS[1]) == 1 then return redis.call('get', KEYS[1]) == ARGV[1] and 1 or 0 end
  redis.call('set', KEYS[1], ARGV[1], 'PX', ARGV[2])
  return 1
`;

/**
 * The Lua script that renews a lock on one Redis node, and never shortens it. With the script of the package `redlock`, a renewal that
 * arrives late would shorten a lease that was extended in the meantime. PTTL is optional, because an ACL may forbid it.
 *
 * KEYS: the lock. ARGV: its value, milliseconds. Returns 1 if the lock has that value.
 */
const RENEW_SCRIPT = `
  if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end
  local remaining = redis.pcall('pttl', KEYS[1])
  if type(remaining) ~= 'number' or remaining < tonumber(ARGV[2]) then
    redis.call('set', KEYS[1], ARGV[1], 'PX', ARGV[2])
  end
  return 1
`;

interface RedlockVotes {
  readonly votesFor: ReadonlySet<Redis>;
  readonly votesAgainst: ReadonlyMap<Redis, Error>;
}

/** How the Redis nodes responded to a command that didn't succeed on a majority of them. */
export interface Votes {
  readonly mostReplied: boolean;
  readonly mostRefused: boolean;
  /**
   * Whether the command succeeded on some Redis nodes. Calls that tried at the same moment may then each have got a minority, so that none
   * has the lock.
   */
  readonly someAgreed: boolean;
  /** Whether a node may have run the command, but its reply is missing. */
  readonly someInDoubt: boolean;
  /** Why too few nodes replied, for {@link Quorum.unavailable}. */
  readonly reason: string;
}

/**
 * The ioredis options that override the user's on every connection. They stop ioredis from queueing or resending commands, because a late
 * command could take a lock for a call that gave up long ago.
 */
const CONNECTION: RedisOptions = {
  lazyConnect: true,
  enableOfflineQueue: false,
  autoResendUnfulfilledCommands: false,
  maxRetriesPerRequest: 0,
  retryStrategy: (times) => Math.min(50 * times, 1_000),
  // Reconnects if the node has become a read-only replica, because after a failover the same address may lead to the new master.
  reconnectOnError: ({ message }) => message.includes('READONLY'),
  stringNumbers: false, // `redlock` counts only numbers as votes
  connectionName: 'nestjs-distributed-lock',
  // Closes a connection on which a reply is five seconds overdue. TCP alone would notice a dead connection only after a quarter of an hour.
  socketTimeout: 5_000,
  // Sends TCP keep-alives, because firewalls drop connections that are silent for a few minutes.
  keepAlive: 10_000,
};

/** How long the startup of an application waits for its nodes. */
const CONNECT_TIMEOUT_MS = 1_000;

const RECONNECT_POLL_MS = 10;

/** If a command's timeout fires more than this many milliseconds late, the event loop was blocked, and the Redis nodes may be healthy. */
const MAX_TIMER_LAG_MS = 50;

/**
 * Sends single lock commands to all Redis masters, through the package `redlock`. Waiting for a lock and scheduling renewals are left to
 * `LeaseStrategy`.
 */
export class Quorum {
  private readonly clients: readonly Redis[];
  private readonly redlock: RedlockClient;
  /** Two more instances of `redlock`, whose `extend()` runs {@link TAKE_SCRIPT} to take a lock, or {@link RENEW_SCRIPT} to renew it. */
  private readonly takes: RedlockClient;
  private readonly renewals: RedlockClient;
  /** The last error of each node that is down. */
  private readonly troubles = new Map<Redis, string>();
  /** For each Redis node, how many connections have closed since one was last ready. After two, the node is considered down. */
  private readonly closes = new Map<Redis, number>();
  /** The nodes that allow the command `INFO`. */
  private readonly informative = new Set<Redis>();
  private readonly logger = new Logger('DistributedLock');
  private readonly evictions: EvictionWatch;
  private readonly majority: number;
  private readonly nodeTimeout: number;

  constructor(
    readonly strategy: string,
    { nodes, nodeTimeout, eviction }: QuorumSettings,
  ) {
    checkRedlock();
    this.nodeTimeout = nodeTimeout;
    this.clients = nodes.map((node) => this.watched(clientOf(node, nodeTimeout)));
    this.evictions = new EvictionWatch('quorumLock', eviction === 'accept', this.logger, () => {
      for (const client of this.informative) void this.queryInfo(client);
    });
    this.majority = Math.floor(nodes.length / 2) + 1;
    const settings = { retryCount: 0, driftFactor: DRIFT };
    this.redlock = new RedlockPackage(this.clients, settings);
    this.takes = new RedlockPackage(this.clients, settings, { extendScript: () => TAKE_SCRIPT });
    this.renewals = new RedlockPackage(this.clients, settings, { extendScript: () => RENEW_SCRIPT });
  }

  /**
   * Connects to all Redis nodes at startup, and checks them. An unavailable node is no error.
   *
   * @throws {LockConfigurationError} two nodes are the same server, a node can evict keys, or too many nodes forbid a needed command.
   */
  async connect(): Promise<void> {
    const [ids, missing] = await this.evictions.holdWarnings(this.queryNodes());
    const refusals = missing.filter((refusal) => refusal !== undefined);
    const problem =
      new Set(ids).size < ids.length
        ? 'two of the nodes are the same server. Give each server once.'
        : (refusals[this.clients.length - this.majority] ?? this.evictions.problem);
    if (problem === undefined) return refusals.forEach((refusal) => this.logger.warn(refusal));
    await this.close();
    throw new LockConfigurationError(`quorumLock: ${problem}`, { strategy: this.strategy });
  }

  /**
   * Tries to take a lock on a majority of the Redis nodes, for `duration` milliseconds from now. If that fails, the key is released on the
   * nodes that did set it.
   */
  async acquire(claim: RedlockClaim, duration: number): Promise<RedlockLock> {
    this.evictions.isInUse = true;
    const endsAt = performance.now() + this.nodeTimeout;
    for (let isFirst = true; ; isFirst = false) {
      try {
        return await this.takes.extend(claim, withDrift(duration));
      } catch (failure) {
        if (isFirst && (await this.awaitSecondTry(endsAt))) continue;
        await this.redlock.release(claim).catch(() => undefined);
        throw failure;
      }
    }
  }

  /** Extends the lock to `duration` milliseconds from now. Never shortens it. */
  extend(lock: RedlockLock, duration: number): Promise<RedlockLock> {
    return this.renewals.extend(lock, withDrift(duration));
  }

  /** Releases the lock at once if `delay` is 0. Otherwise sets the lock to expire after `delay` milliseconds, even if that shortens it. */
  release(lock: RedlockClaim, delay: number): Promise<unknown> {
    return delay > 0 ? this.redlock.extend(lock, delay) : this.redlock.release(lock);
  }

  /** Reads from an error of the package `redlock` how the Redis nodes responded to the failed command. */
  async votesOf(failure: unknown): Promise<Votes> {
    const { attempts, message } = failure as Error & { readonly attempts?: RedlockLock['attempts'] };
    const votes = await attempts?.at(-1);
    if (votes === undefined) {
      return {
        mostReplied: false,
        mostRefused: false,
        someAgreed: false,
        someInDoubt: false,
        reason: message,
      };
    }
    const missing = [...votes.votesAgainst].filter(([, error]) => !isRefusal(error));
    return {
      mostReplied: this.clients.length - missing.length >= this.majority,
      mostRefused: votes.votesAgainst.size - missing.length >= this.majority,
      someAgreed: votes.votesFor.size > 0,
      someInDoubt: missing.some(([, error]) => !isErrorReply(error) && !isUnsent(error)),
      reason: this.describe(missing),
    };
  }

  /**
   * Sets the lock again on the Redis nodes that have lost it, while a majority still has it. Otherwise a long-held lock would be lost when
   * the nodes are restarted one after the other.
   */
  async repair(
    { resources, value, attempts }: RedlockLock,
    duration: number,
    isHeld: () => boolean,
  ): Promise<void> {
    const votes = await attempts.at(-1);
    for (const [client, error] of votes?.votesAgainst ?? []) {
      if (!isRefusal(error) || !isHeld()) continue;
      client.set(String(resources[0]), value, 'PX', withDrift(duration), 'NX').catch(() => undefined);
    }
  }

  /**
   * Returns the value of the lock's key if a majority of the Redis nodes may have that value, or undefined if the lock is free. To be safe,
   * an unreachable node is assumed to have the value.
   */
  async read(key: string): Promise<string | undefined> {
    const values = await this.queryMajority(key, (client) => client.get(key));
    const away = this.clients.length - values.length;
    const count = (value: string): number => values.filter((other) => other === value).length;
    return values.find((value): value is string => value !== null && count(value) + away >= this.majority);
  }

  async delete(key: string): Promise<void> {
    await this.queryMajority(key, (client) => client.del(key));
  }

  unavailable(
    key: string,
    reason: string,
    next: string = adviceOnRefusal(reason) ??
      'Check that the nodes are reachable and healthy. Calls work again when a majority answers.',
  ): LockUnavailableError {
    const { length } = this.clients;
    const message = `${this.majority} of its ${length} nodes have to answer in time, but ${reason}. ${next}`;
    return new LockUnavailableError(message, { key, strategy: this.strategy });
  }

  /** Ends the connections when the running commands have ended. */
  async close(): Promise<void> {
    this.evictions.close();
    await Promise.all(this.clients.map((client) => client.quit().catch(() => client.disconnect())));
  }

  /**
   * Resolves to whether a failed try to take a lock should be repeated. It first waits until a majority of the Redis nodes is connected
   * again. A second try is worthwhile in two cases:
   * - The first try failed because the connections were dead.
   * - The event loop was blocked. ioredis' timeouts then fire before it reads the replies, even those of healthy nodes.
   */
  private async awaitSecondTry(endsAt: number): Promise<boolean> {
    if (performance.now() < endsAt + MAX_TIMER_LAG_MS)
      return !this.hasMajority(isReady) && this.awaitMajority(endsAt);
    // The event loop was blocked, so ioredis' overdue `socketTimeout` may be about to close the connections. This short sleep lets that
    // happen first, so that the check below doesn't see those connections as open.
    await sleep(RECONNECT_POLL_MS);
    return this.awaitMajority(performance.now() + this.nodeTimeout);
  }

  /** Resolves to whether a majority is connected again. It doesn't wait for nodes that are down. */
  private async awaitMajority(endsAt: number): Promise<boolean> {
    while (!this.hasMajority(isReady)) {
      if (!this.hasMajority((client) => this.isUp(client)) || performance.now() >= endsAt) return false;
      await sleep(RECONNECT_POLL_MS);
    }
    return true;
  }

  private isUp(client: Redis): boolean {
    return (this.closes.get(client) ?? Infinity) < 2;
  }

  private hasMajority(counts: (client: Redis) => boolean): boolean {
    return this.clients.filter(counts).length >= this.majority;
  }

  private async queryMajority<T>(key: string, command: (client: Redis) => Promise<T>): Promise<readonly T[]> {
    const replies: T[] = [];
    const missing: [Redis, Error][] = [];
    const query = (client: Redis): Promise<unknown> =>
      command(client).then(
        (reply) => replies.push(reply),
        (error: Error) => missing.push([client, error]),
      );
    await Promise.all(this.clients.map(query));
    if (replies.length < this.majority) throw this.unavailable(key, this.describe(missing));
    return replies;
  }

  /**
   * Connects to all Redis nodes. Returns each node's `run_id`, or its index if that is unknown, and for each node a message if it forbids a
   * needed command.
   */
  private async queryNodes(): Promise<[ids: (string | number)[], missing: (string | undefined)[]]> {
    const connected = Promise.allSettled(this.clients.map((client) => client.connect()));
    await Promise.race([connected, sleep(CONNECT_TIMEOUT_MS, undefined, { ref: false })]);
    return Promise.all([
      Promise.all(this.clients.map(async (client, index) => (await this.queryInfo(client)) ?? index)),
      Promise.all(this.clients.map((client) => this.tryNode(client))),
    ]);
  }

  /**
   * Sends `INFO` to a Redis node, and passes the reply to the `EvictionWatch`, which warns if the node can evict locks. Returns the node's
   * `run_id`, if the node replies.
   */
  private async queryInfo(client: Redis): Promise<string | undefined> {
    try {
      const info = fieldsOf(await client.info());
      this.informative.add(client);
      this.evictions.see(addressOf(client.options), info);
      return info.get('run_id');
    } catch (error) {
      if (isErrorReply(error as Error)) this.informative.delete(client);
      return undefined;
    }
  }

  /**
   * Tests the lock's commands on a Redis node, and returns a message if some are forbidden. If only the made-up test key is forbidden, that
   * is just logged, because an ACL may allow exactly the keys that the application locks.
   */
  private async tryNode(client: Redis): Promise<string | undefined> {
    const address = addressOf(client.options);
    const replies = await tryCommands(client, ['EXISTS', 'GET', 'SET', 'DEL'], randomUUID()).catch(
      () => undefined,
    );
    if (replies === undefined) return undefined;
    if (refusedIn(replies, 'key').length > 0) {
      this.logger.warn(new MissingRights(address, [`the keys ${client.options.keyPrefix}*`]).message);
    }
    const missing = refusedIn(replies, 'command');
    return missing.length === 0 ? undefined : new MissingRights(address, missing).message;
  }

  /**
   * Adds listeners that track whether a Redis node is up, and log when it goes down or comes back. Without the log, nobody would notice,
   * because locks keep working while a majority is up.
   */
  private watched(client: Redis): Redis {
    const { logger } = this;
    const address = addressOf(client.options);
    client.on('error', (error: Error) => {
      const { message } = withoutSecrets(error);
      const isNew = !this.troubles.has(client);
      if (isNew) logger.warn(`A node of quorumLock is unavailable: ${address} (${message}).`);
      this.troubles.set(client, message);
    });
    client.on('close', () => this.closes.set(client, (this.closes.get(client) ?? Infinity) + 1));
    client.on('ready', () => {
      this.closes.set(client, 0);
      if (this.troubles.delete(client)) logger.log(`A node of quorumLock is back: ${address}.`);
      // Checks the node's `maxmemory-policy` again, because it may have restarted with a policy that evicts locks.
      void this.queryInfo(client);
    });
    return client;
  }

  private describe(missing: readonly (readonly [Redis, Error])[]): string {
    const nodes = missing.map(
      ([client, error]) => `${addressOf(client.options)} (${this.reasonOf(client, error)})`,
    );
    return `these did not: ${nodes.join(', ')}`;
  }

  private reasonOf(client: Redis, error: Error): string {
    if (client.status === 'ready' || isErrorReply(error)) return withoutSecrets(error).message;
    const trouble = this.troubles.get(client);
    const isUnexplained = trouble === undefined || isCutOff(trouble);
    // A Redis node that is connected but not ready is probably loading its data. ioredis waits for that, and emits no error meanwhile.
    if (client.status === 'connect' && (isUnexplained || trouble.includes('ECONNREFUSED')))
      return 'connected, but not ready: it may be loading its data';
    const reason = trouble ?? 'not connected';
    return isUnexplained && !this.isUp(client) ? `${reason}: it ${CUT_OFF_CAUSES}` : reason;
  }
}

/**
 * Returns the key and a new random value for one try to take a lock. Each try has its own value, so that a release that arrives late can't
 * free the lock of a later try.
 */
export function newClaim(key: string): RedlockClaim {
  return { resources: [key], value: randomBytes(16).toString('hex'), expiration: Infinity };
}

function clientOf({ options, prefix }: QuorumNode, commandTimeout: number): Redis {
  const client = newRedis({ ...options(), ...CONNECTION, commandTimeout, keyPrefix: prefix });
  followLogin(client.options, options);
  return client;
}

/**
 * Whether a command can be sent to this Redis node now. It also checks the socket, because ioredis keeps the status `ready` until the
 * socket has fully closed.
 */
function isReady({ status, stream }: Redis): boolean {
  return status === 'ready' && stream.writable;
}

/** How far clocks may drift apart, as a share of the lease. */
const DRIFT = 0.01;

/**
 * Returns the lease to request so that `duration` milliseconds are usable. The package `redlock` subtracts a share for clock drift from
 * each lease, and 2 ms for the precision of Redis.
 */
function withDrift(duration: number): number {
  return Math.ceil((duration + 3) / (1 - DRIFT));
}

/** Whether ioredis has withheld the command, because it has no connection. */
function isUnsent(error: Error): boolean {
  return error.message.includes('enableOfflineQueue');
}

/**
 * Whether this error means that a Redis node has replied with a no: another call has the key, or there is no key to extend. For any other
 * error, the node is treated as not having replied.
 */
function isRefusal(error: Error): boolean {
  return error.name === 'ResourceLockedError';
}
