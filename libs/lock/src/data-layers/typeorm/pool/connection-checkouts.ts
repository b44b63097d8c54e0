/**
 * Takes connections from a data source's pool for locked calls, and releases them. `pooled-connection.ts` shows all steps in the life of
 * such a connection.
 */
import { AsyncResource } from 'node:async_hooks';
import type { EventEmitter } from 'node:events';
import { clearInterval, setInterval } from 'node:timers';
import { nextImmediate } from '../../../utils/next-immediate.js';
import type { QueryRunner } from 'typeorm';
import { callsAround } from '../../../core/call/holding-call.js';
import { runAt } from '../../../core/call-tree/frames.js';
import { errorText, isServerResponse } from '../../../sql/database-errors.js';
import { startingCall } from '../../../transactions/outside-work-tracker.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { hasIdleConnection, poolQueueOf, poolSizeOf } from '../internals/pool-inspection.js';
import {
  isConnected,
  loginsOfClosingPool,
  pgPoolsOf,
  releaseBypassingWrappers,
  sourceOf,
  type Runner,
  type Source,
} from '../internals/private-members.js';
import type { Permit } from './connection-gate.js';
import { type ConnectionDatabase, PooledConnection } from './pooled-connection.js';
import { PoolQueuePosition } from './queue-position.js';
import { PoolReserve } from './pool-reserve.js';
import type { WaitLimit } from '../internals/call-wait-limit.js';

/**
 * For each pool, the `PoolReserve` that keeps locked calls from taking its last connection. `typeormLock()` and `typeormTransactions()`
 * share it.
 */
const reserves = new WeakMap<DataSourceRecord, PoolReserve>();

/**
 * Wraps an error that the application's own hook has thrown. The caller gets the `cause` unchanged, instead of an error that says that the
 * database is unavailable.
 */
export class HookFailure extends Error {
  constructor(cause: unknown) {
    super(errorText(cause), { cause });
  }
}

/**
 * The permission for a call of `typeormLock()` to take a connection from the pool. A call gets it once no other call of this process is
 * ahead of it for the same key.
 * - `position`: the place in the pool's queue to which the call's request is moved forward.
 * - `permit`: the call's share of the option `maxConnections`, which limits the connections of all locks.
 */
export interface Admission {
  readonly position: PoolQueuePosition;
  readonly permit: Permit;
}

export class Checkouts {
  /** The runners that the library is using, each with its connection. The connection is undefined while the runner waits for the pool. */
  private readonly used = new Map<Runner, PooledConnection | undefined>();
  private readonly reserve: PoolReserve;
  private poolWatch: NodeJS.Timeout | undefined;

  constructor(
    private readonly database: ConnectionDatabase,
    private readonly record: DataSourceRecord,
  ) {
    this.reserve = reserves.getOrInsertComputed(
      record,
      () => new PoolReserve(() => poolSizeOf(record.dataSource)),
    );
  }

  get isIdle(): boolean {
    return this.used.size === 0;
  }

  /**
   * Takes a connection for the library's own statements.
   *
   * @throws {LockUnavailableError} no connection came in time. A connection that comes later goes back to the pool.
   */
  async forLibraryStatements(wait: WaitLimit, key?: string): Promise<PooledConnection> {
    const runner = this.record.createLibraryRunner();
    return await this.connect(runner, wait, key, (usable) => this.release(runner, usable));
  }

  /**
   * Takes a connection for the transaction of a call, through all wrappers of the application.
   *
   * @throws {LockUnavailableError} no connection came in time.
   * @throws {HookFailure} a wrapper of `createQueryRunner()` has thrown.
   */
  async forCall(wait: WaitLimit, key: string, admission?: Admission): Promise<PooledConnection> {
    const { record, reserve } = this;
    const { position: onArrival = PoolQueuePosition.ofRunningCall(record.dataSource), permit } =
      admission ?? {};
    const keepsPosition = onArrival !== undefined && (permit !== undefined || this.mayOvertake);
    const position = keepsPosition ? onArrival : PoolQueuePosition.last(record.dataSource);
    let isCounted = false;
    const admitNext = (): void => {
      if (isCounted) reserve.leave();
      isCounted = false;
      permit?.leave();
    };
    let offered: Runner, runner: Runner;
    try {
      if (!reserve.tryEnter()) await reserve.enter(wait, this.maxReserveWait(wait), onArrival?.arrivedAt);
      isCounted = true;
      offered = record.createOwnRunner();
      runner = isNewRunnerOf(record.dataSource, offered) ? offered : record.createLibraryRunner();
    } catch (error) {
      admitNext();
      wait.throwIfAborted();
      throw new HookFailure(error);
    }
    const context = new AsyncResource('DistributedLockConnection');
    const release = (usable: Promise<unknown> | undefined): Promise<void> =>
      context.runInAsyncScope(() => this.release(runner, usable, admitNext));
    const connection = await this.connect(runner, wait, key, release, position);
    connection.call = { context, permit, hasOtherRunners: runner !== offered };
    permit?.markConnected();
    return connection;
  }

  /**
   * Whether a call that has waited for its lock elsewhere, such as in Redis, may make up that time by moving ahead in the pool's queue.
   * That is allowed only while locked calls use at most half of the pool, so that they can't starve other queries.
   */
  private get mayOvertake(): boolean {
    if (this.used.size > MAX_OVERTAKING_CALLS) return false;
    let connections = 1;
    for (const connection of this.used.values()) if (connection !== undefined) connections += 1;
    return connections <= poolSizeOf(this.record.dataSource) / 2;
  }

  /**
   * How many milliseconds the running locked call may be delayed, so that it doesn't take the pool's last free connection.
   *
   * The call may already hold its lock, for example in Redis. So the delay is only a small share of its maximum time with the lock
   * (`holdAtMost`). There is no delay if the call was started by a locked method that already has a connection. The last connection is kept
   * free for exactly such work.
   */
  private maxReserveWait(wait: WaitLimit): number {
    if (startingCall(this.record.pool) !== undefined) return 0;
    const shares = callsAround().map(({ options }) => (options.holdAtMost ?? Infinity) * MAX_SHARE_OF_HOLD);
    return Math.min(wait.leftToReachDatabase, ...shares);
  }

  private async connect(
    runner: Runner,
    wait: WaitLimit,
    key: string | undefined,
    release: (usable: Promise<unknown> | undefined) => Promise<void>,
    position?: PoolQueuePosition,
  ): Promise<PooledConnection> {
    const { database } = this;
    ignoreCheckoutErrors(this.record.dataSource);
    this.used.set(runner, undefined);
    this.poolWatch ??= this.watchPool();
    let connecting: Promise<unknown> | undefined;
    try {
      connecting = Promise.resolve(position?.take(() => runner.connect()) ?? runner.connect());
      const connected = await wait.until(connecting, wait.leftToReachDatabase);
      const connection = new PooledConnection(database, runner as unknown as QueryRunner, connected, release);
      this.used.set(runner, connection);
      return connection;
    } catch (error) {
      // The runner is released even after a failure, because a wrapper of `connect()` may throw after it has got the connection.
      void release(connecting?.catch(() => undefined));
      wait.throwIfAborted();
      // If the server itself has rejected the login, the advice would mislead. The server is running, and if it is full, a larger pool
      // would only make that worse.
      const advice = isServerResponse(error)
        ? ''
        : " Check that the database is running, and that the data source's poolSize is large enough.";
      const reason = `no connection to ${database.dialect.database} (${errorText(error)}).${advice}`;
      throw database.unavailable(reason, key, error);
    }
  }

  /**
   * Returns a runner's connection to the pool. Never rejects, because the runner's transaction is already over.
   *
   * @param usable - is awaited first, and resolves when other code may safely use the connection
   * @param admitNext - lets the next waiting locked call request a connection. If the pool is overloaded, this is called before the
   *   release, so that the next call is in the pool's queue in time to get this connection.
   */
  private async release(runner: Runner, usable?: Promise<unknown>, admitNext?: () => void): Promise<void> {
    if (usable !== undefined) await usable;
    const { dataSource } = this.record;
    if (admitNext !== undefined && (poolQueueOf(dataSource)?.length ?? 0) > 0) {
      if (!hasIdleConnection(dataSource)) admitNext();
      // Delays the release by one pass of the event loop. `pg` may be about to give idle connections to waiting requests, in the next tick.
      // An immediate release would trigger that now, and the pool's event listeners would then wrongly run in this call's async context.
      await nextImmediate();
    }
    try {
      await runAt(undefined, () => runner.release());
    } catch {
      // The application's wrapper of `release()` has thrown. That wrapper may not have reset a session setting, such as a tenant id, so the
      // connection is ended. The pool must still be told, or it would lose that connection for good.
      await releaseBypassingWrappers(runner, (client) => this.database.driver.wrap(client).destroy());
    }
    this.used.delete(runner);
    admitNext?.();
  }

  /**
   * Starts a timer that ends the lock's connections if they keep the pool from closing. While the server hangs, they would do so for ever.
   * This polls, because TypeORM has no hook for `destroy()`, and Nest may destroy the data source before it closes the strategy.
   */
  private watchPool(): NodeJS.Timeout {
    let wasClosing = false;
    return setInterval(() => {
      if (this.isIdle || !this.database.dataSource.isInitialized) {
        clearInterval(this.poolWatch);
        this.poolWatch = undefined;
        return;
      }
      const logins = loginsOfClosingPool(this.record.dataSource);
      if (wasClosing && logins !== undefined) {
        for (const socket of logins) socket?.destroy();
        for (const connection of this.used.values())
          connection?.destroy('its data source was destroyed', 'shutdown');
      }
      wasClosing = logins !== undefined;
    }, POOL_WATCH_MS).unref();
  }
}

const POOL_WATCH_MS = 200;

/** The share of a call's `holdAtMost` that `maxReserveWait` allows as a delay. */
const MAX_SHARE_OF_HOLD = 0.1;

/**
 * If more locked calls than this use or await a connection, `mayOvertake` lets none of them move ahead in the pool's
 * queue. To move one call, `PoolQueuePosition` rebuilds the whole queue, so it would need quadratic time to move them all.
 */
const MAX_OVERTAKING_CALLS = 500;

/**
 * Whether the application's wrapper of `createQueryRunner()` has returned a fresh runner. A wrapper may instead return a runner that the
 * call must not commit, such as the one runner that a test rolls back at its end.
 */
function isNewRunnerOf(source: Source, runner: Runner): boolean {
  return sourceOf(runner) === source && !runner.isTransactionActive && !isConnected(runner);
}

/**
 * Keeps the process alive when the server ends a new connection at the moment of its checkout.
 *
 * `pg-pool` removes its own `error` listener from a connection that it hands out, and TypeORM adds one a microtask later. One packet can
 * bring both the login and the end of the connection. No listener exists at that moment, so Node would end the process.
 * `mysql2` itself listens for the first error of a pooled connection.
 */
function ignoreCheckoutErrors(source: Source): void {
  for (const pool of pgPoolsOf(source)) {
    if (!pool.listeners('connect').includes(ignoreErrors)) pool.on('connect', ignoreErrors);
  }
}

function ignoreErrors(connection: EventEmitter): void {
  connection.on('error', () => undefined);
}
