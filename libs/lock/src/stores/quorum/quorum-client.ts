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

/** One master. */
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
  /** The range of a waiter's pause between two tries. */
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

/** What the package reads of a lock. */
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

/** @throws {LockConfigurationError} the package doesn't tell a node that refuses from one that is down, as before version 5. */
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
 * Runs as the package's `extend`, because its `acquire` hides the value, so a second try would be blocked by the first.
 * KEYS: the lock. ARGV: its value, milliseconds. Returns 1 if the lock has that value now.
 */
const TAKE_SCRIPT = `
  if redis.call('exists', KEYS[1]) == 1 then return redis.call('get', KEYS[1]) == ARGV[1] and 1 or 0 end
  redis.call('set', KEYS[1], ARGV[1], 'PX', ARGV[2])
  return 1
`;

/**
 * Replaces the package's script, with which a renewal that arrives late would shorten a lease that was extended meanwhile.
 * KEYS: the lock. ARGV: its value, milliseconds. Returns 1 if the lock has that value. An ACL may forbid PTTL.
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

/** How the nodes voted when there was no majority. */
export interface Votes {
  readonly mostReplied: boolean;
  readonly mostRefused: boolean;
  /** Whether some nodes agreed. The votes may then be split between calls that came together. */
  readonly someAgreed: boolean;
  /** Whether a node may have run the command, but its reply is missing. */
  readonly someInDoubt: boolean;
  /** Why too few nodes replied, for {@link Quorum.unavailable}. */
  readonly reason: string;
}

/**
 * What every connection needs, whatever the user's options are. No command is sent late or twice, because it could take
 * a lock for a call that gave up long ago.
 */
const CONNECTION: RedisOptions = {
  lazyConnect: true,
  enableOfflineQueue: false,
  autoResendUnfulfilledCommands: false,
  maxRetriesPerRequest: 0,
  retryStrategy: (times) => Math.min(50 * times, 1_000),
  // The address may lead to a master again.
  reconnectOnError: ({ message }) => message.includes('READONLY'),
  stringNumbers: false, // `redlock` counts only numbers as votes
  connectionName: 'nestjs-distributed-lock',
  // Ends a silent connection. TCP alone would notice it after a quarter of an hour.
  socketTimeout: 5_000,
  // Firewalls forget connections that are silent for a few minutes.
  keepAlive: 10_000,
};

/** How long the startup of an application waits for its nodes. */
const CONNECT_TIMEOUT_MS = 1_000;

const RECONNECT_POLL_MS = 10;

/** A timeout that comes later than this shows that the event loop was blocked. */
const MAX_TIMER_LAG_MS = 50;

/** The masters, and the package `redlock` on them. Waiting and renewing are the strategy's. */
export class Quorum {
  private readonly clients: readonly Redis[];
  private readonly redlock: RedlockClient;
  /** The package with {@link TAKE_SCRIPT}, and with {@link RENEW_SCRIPT}. */
  private readonly takes: RedlockClient;
  private readonly renewals: RedlockClient;
  /** The last error of each node that is down. */
  private readonly troubles = new Map<Redis, string>();
  /** How many connections to each node have ended since one was ready. After the second, the node is down. */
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
   * @throws {LockConfigurationError} two nodes are the same server, one evicts keys, or most refuse a command that the lock needs.
   * An unavailable node is no error.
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
   * Tries to take the key, so that it can be relied on for `duration` milliseconds from now. A take that fails is undone.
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

  /** Lets the lock last for `duration` from now. Never shortens it. */
  extend(lock: RedlockLock, duration: number): Promise<RedlockLock> {
    return this.renewals.extend(lock, withDrift(duration));
  }

  /** Releases the lock after a delay, however long it would last: at once if that is 0. */
  release(lock: RedlockClaim, delay: number): Promise<unknown> {
    return delay > 0 ? this.redlock.extend(lock, delay) : this.redlock.release(lock);
  }

  /** Returns how the nodes voted when the package rejected a command. */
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
   * Gives the lock to nodes that forgot it, when a majority still has it. Without this a lock that is held for long would be
   * lost when the nodes are restarted one after the other.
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

  /** The value that a majority has under the key, or may have when some nodes are unavailable. */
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
   * Resolves to whether a failed take is sent once more: if it found the connections dead, or if the event loop was blocked. After
   * a block, ioredis' timeouts fire before it reads the replies of healthy nodes.
   */
  private async awaitSecondTry(endsAt: number): Promise<boolean> {
    if (performance.now() < endsAt + MAX_TIMER_LAG_MS)
      return !this.hasMajority(isReady) && this.awaitMajority(endsAt);
    // The overdue `socketTimeout` may still end the connections.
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

  /** Connects to all nodes. Returns the id of each one's process, and what it refuses. */
  private async queryNodes(): Promise<[ids: (string | number)[], missing: (string | undefined)[]]> {
    const connected = Promise.allSettled(this.clients.map((client) => client.connect()));
    await Promise.race([connected, sleep(CONNECT_TIMEOUT_MS, undefined, { ref: false })]);
    return Promise.all([
      Promise.all(this.clients.map(async (client, index) => (await this.queryInfo(client)) ?? index)),
      Promise.all(this.clients.map((client) => this.tryNode(client))),
    ]);
  }

  /** Tells the watch of evictions what a node says. Returns the id of its process, if the node replies. */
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

  /** Says what a node refuses. A refused key is only logged, because an ACL may name the keys of each resource. */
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

  /** Logs when a node is down, because the lock goes on working without a minority. */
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
      // It may have come back with another policy.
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
    // ioredis waits for a node that loads, and emits no error meanwhile.
    if (client.status === 'connect' && (isUnexplained || trouble.includes('ECONNREFUSED')))
      return 'connected, but not ready: it may be loading its data';
    const reason = trouble ?? 'not connected';
    return isUnexplained && !this.isUp(client) ? `${reason}: it ${CUT_OFF_CAUSES}` : reason;
  }
}

/** Makes the claim for one try. Each try has its own value, so that a release that arrives late can't free the lock of a later try. */
export function newClaim(key: string): RedlockClaim {
  return { resources: [key], value: randomBytes(16).toString('hex'), expiration: Infinity };
}

function clientOf({ options, prefix }: QuorumNode, commandTimeout: number): Redis {
  const client = newRedis({ ...options(), ...CONNECTION, commandTimeout, keyPrefix: prefix });
  followLogin(client.options, options);
  return client;
}

/** The status changes only when the socket has closed. */
function isReady({ status, stream }: Redis): boolean {
  return status === 'ready' && stream.writable;
}

/** How far clocks may drift apart, as a share of the lease. */
const DRIFT = 0.01;

/** The package ends a lease earlier: by the drift, and 2 ms for the precision of Redis. */
function withDrift(duration: number): number {
  return Math.ceil((duration + 3) / (1 - DRIFT));
}

/** Whether ioredis has withheld the command, because it has no connection. */
function isUnsent(error: Error): boolean {
  return error.message.includes('enableOfflineQueue');
}

/** Whether the node refused, because it has the key of another call, or none to extend. Other errors are no reply. */
function isRefusal(error: Error): boolean {
  return error.name === 'ResourceLockedError';
}
