/** Notices when locks use up a connection pool, so that the application gets a warning or advice instead of hanging in silence. */
import { clearInterval, setInterval, setTimeout } from 'node:timers';
import { Logger } from '../../utils/logger.js';
import { startInEmptyContext } from '../../utils/empty-async-context.js';

/** A locked call that has begun a transaction, and so occupies a connection of the pool. */
export interface ConnectedCall {
  readonly pool: PoolMonitor;
  isOver: boolean;
  hasOutsideWork: boolean;
  /**
   * Closes the locked call's connection, to make room in the pool. Set only after the call's commit or rollback, while the application's
   * hooks for that moment (**end hooks**) still keep the connection.
   */
  giveUpConnection?: (() => unknown) | undefined;
  /**
   * A hook that runs after the locked call's commit or rollback may start work that needs a second connection. This has one function for
   * each such piece of work. The function returns true while that work is waiting for the pool.
   */
  hookWaits?: (() => boolean)[] | undefined;
  /**
   * How long a hook that runs after the locked call's commit or rollback has been waiting for a second connection, in milliseconds. It is
   * reset when the pool gives out a connection.
   */
  hookWaitedMs: number;
}

/** Reads the state of a driver's pool. Not every client gives access to that. */
export interface PoolProbe {
  size(): number;
  /** Whether the driver shows the queue of requests that wait for a connection. */
  hasQueue(): boolean;
  /**
   * The first request in the pool's queue for a connection. If it stays the same request over time, the pool is stuck (it **stands
   * still**).
   */
  nextRequest(): object | undefined;
  /** Whether a connection of the pool is running a query. If so, the pool may move again by itself when the query ends. */
  runsQuery(): boolean;
}

/**
 * Detects when locks use up a connection pool, and explains the cause. That can happen in two ways:
 *
 * - Transactions that wait for a lock occupy all connections. The lock's holder gets none for its queries, and so never finishes.
 * - Calls with `transaction: true` occupy all connections, and each call awaits work that needs a second connection.
 *
 * Busy connections don't prove that the pool is stuck, so this class watches whether the pool's queue moves.
 *
 * A call can give up its connection if only a hook after its commit or rollback is waiting. That is the last resort, because the hook loses
 * the tenant that was set on the connection.
 */
export class PoolMonitor {
  probe: PoolProbe | undefined;
  private statedSize: number | undefined;
  private readonly waitingTransactions = new Set<object>();
  /** The last time at which transactions that wait for locks may have occupied every connection of the pool, by `performance.now()`. */
  private filledAt = -Infinity;

  private readonly calls = new Map<object, ConnectedCall>();
  /** When a transactional call last began, ended, or started work outside its transaction, by `performance.now()`. */
  private activeAt = 0;
  private warnedAt = -Infinity;
  private timer: NodeJS.Timeout | undefined;
  private queueWatch: NodeJS.Timeout | undefined;

  /** The most connections that the pool opens. Undefined if the client doesn't report that. */
  get size(): number | undefined {
    return this.probe?.size() ?? this.statedSize;
  }

  set size(size: number | undefined) {
    this.statedSize = size;
  }

  get isFullOfCalls(): boolean {
    return this.calls.size >= (this.size || Infinity);
  }

  beginCall(transaction: object): ConnectedCall {
    const call: ConnectedCall = { pool: this, isOver: false, hasOutsideWork: false, hookWaitedMs: 0 };
    this.calls.set(transaction, call);
    this.recordActivity();
    return call;
  }

  /**
   * Records that the locked call with this transaction has started work that needs a second connection, as with `outsideLocks()`. Returns
   * the call, or undefined if no running call has begun the transaction.
   */
  noteOutsideWork(transaction: object): ConnectedCall | undefined {
    const call = this.calls.get(transaction);
    if (call === undefined) return undefined;
    call.hasOutsideWork = true;
    this.recordActivity();
    return call;
  }

  endCall(transaction: object): void {
    const call = this.calls.get(transaction);
    if (call === undefined) return;
    call.isOver = true;
    call.giveUpConnection = call.hookWaits = undefined;
    this.calls.delete(transaction);
    this.recordActivity();
  }

  private recordActivity(): void {
    if (this.probe?.hasQueue() === true) return void (this.queueWatch ??= this.watchQueue(this.probe));
    this.activeAt = performance.now();
    if (this.timer === undefined) this.checkForHang();
  }

  /**
   * Polls the pool's queue to notice that the pool is stuck: the same request stays first, and gets no connection. The duration comes from
   * the number of polls, not from the clock, so that a pause of the whole process doesn't look like a stuck pool.
   */
  private watchQueue(pool: PoolProbe): NodeJS.Timeout {
    let last: object | undefined;
    let stillFor = 0;
    return setInterval(() => {
      if (this.calls.size === 0) return (this.queueWatch = void clearInterval(this.queueWatch));
      const next = pool.nextRequest();
      stillFor = next !== undefined && next === last ? stillFor + CHECK_INTERVAL_MS : 0;
      last = next;
      // `checkEndHooks` may close connections to make room in a stuck pool. Skip it while a query is running, because the pool may only be
      // slow. After `HANG_MS`, run it anyway: that query may be blocked by code which itself waits for the pool.
      const isSlow = stillFor > 0 && stillFor < HANG_MS && pool.runsQuery();
      if (!isSlow) this.checkEndHooks(stillFor > 0, pool.size());
      if (stillFor >= HANG_MS && performance.now() >= this.warnedAt + WARNING_INTERVAL_MS)
        this.warn('the pool has given out none', stillFor);
    }, CHECK_INTERVAL_MS).unref();
  }

  /**
   * Closes the connections of calls whose hooks after the commit or rollback have waited too long for a second connection. The pool then
   * has room for the queries of those hooks.
   */
  private checkEndHooks(isStill: boolean, size: number): void {
    const waiting: ConnectedCall[] = [];
    for (const call of this.calls.values()) {
      if (isStill && call.hookWaits?.some((waits) => waits()) === true) waiting.push(call);
      else call.hookWaitedMs = 0;
    }
    const limit = waiting.length > size / 2 ? STANDSTILL_OF_HOOKS_MS : STANDSTILL_MS;
    for (const call of waiting) call.hookWaitedMs += CHECK_INTERVAL_MS;
    if (waiting.some(({ hookWaitedMs }) => hookWaitedMs >= limit))
      for (const call of waiting) call.giveUpConnection?.();
  }

  /**
   * Warns if locked calls may have used up the connection pool, and none of them has made progress for a long time. This estimate is for
   * drivers that don't show the pool's queue.
   */
  private checkForHang(): void {
    this.timer = undefined;
    if (!this.mayHang) return;
    const now = performance.now();
    const left = Math.max(this.activeAt + HANG_MS, this.warnedAt + WARNING_INTERVAL_MS) - now;
    if (left > 0) return void (this.timer = setTimeout(() => this.checkForHang(), left).unref());
    this.warn('none has ended', now - this.activeAt, CLS_CLIENT_ADVICE);
  }

  private warn(symptom: string, duration: number, cause = ''): void {
    this.warnedAt = performance.now();
    const warning =
      `Transactional calls have ${this.calls.size} of the pool's ${this.size ? `${this.size} ` : ''}connections, and ${symptom} for ` +
      `${Math.round(duration / 1_000)} s. If they are only slow, shorten their work or enlarge the pool. ` +
      `${cause}If they await a query in outsideLocks() and the pool is full, they wait for ever. ` +
      "Start that work with afterCommit(), don't await it, or give it a pool of its own. With typeormLock(), other code may need more than " +
      'the two connections that its calls leave: set maxConnections to less than half of the pool. See docs/edge-cases/pools.md.';
    // Logs in an empty async context. The timer has the context of whichever call started it, and a request-aware logger would attach that
    // call's request to the warning.
    startInEmptyContext(() => new Logger('DistributedLock').warn(warning));
  }

  /**
   * Whether the locked calls may be in a deadlock, in which each has a connection of the pool and waits for a second one. This is an
   * estimate, because the pool's size may be unknown, and other code may have some of the connections.
   */
  private get mayHang(): boolean {
    const { calls, isFullOfCalls } = this;
    if (isFullOfCalls && calls.size > 1) return true;
    if (this.size === undefined && calls.size >= DEFAULT_POOL_SIZE) return true;
    if (!isFullOfCalls && calls.size < Math.max(2, (this.size ?? 0) / 2)) return false;
    for (const { hasOutsideWork } of calls.values()) if (!hasOutsideWork) return false;
    return true;
  }

  /** Counts a transaction that waits for a lock while it keeps its connection. Returns false if the transaction is counted already. */
  addWaiter(transaction: object): boolean {
    return this.waitingTransactions.size < this.waitingTransactions.add(transaction).size;
  }

  deleteWaiter(transaction: object): void {
    this.recordIfFull();
    this.waitingTransactions.delete(transaction);
  }

  /**
   * Returns advice for the error of a call that has waited in vain for a lock since `time`. Transactions that wait for locks keep their
   * connections, so they can fill the pool and leave none for the lock's holder. Returns undefined if that can't have happened during this
   * wait.
   */
  adviceSince(time: number): string | undefined {
    this.recordIfFull();
    if (this.filledAt < time) return undefined;
    const cause =
      this.size === undefined
        ? 'Several transactions kept their connections while they waited for locks. If they filled the pool, the holder got'
        : `Transactions with locks or waits for locks had all ${this.size} connections of the pool, so the holder may have got`;
    return `${cause} none for its queries. Take the lock before the transaction, or enlarge the pool.`;
  }

  private recordIfFull(): void {
    if (this.waitingTransactions.size >= (this.size ?? 2)) this.filledAt = performance.now();
  }
}

const CLS_CLIENT_ADVICE =
  'With clsTransactions(), they may also wait for a query on the client itself, which needs a second connection. Send it through txHost.tx. ';

const CHECK_INTERVAL_MS = 100;

/**
 * How long a stuck connection pool is tolerated before locked calls close their connections to make room. It concerns calls that have
 * committed or rolled back, but keep their connection while an application's hook waits for a second one.
 *
 * This limit applies if such calls occupy more than half of the pool. It is short, because a burst of calls gets stuck several times, and
 * must still finish within the default `waitTime` of 5 s.
 */
const STANDSTILL_OF_HOOKS_MS = 1_000;

/**
 * How long a stuck connection pool is tolerated before locked calls close their connections to make room. It concerns calls that have
 * committed or rolled back, but keep their connection while an application's hook waits for a second one.
 *
 * This limit applies if such calls occupy at most half of the pool. It is the longer of two limits, because the code that has the other
 * connections may only be slow.
 */
const STANDSTILL_MS = 3_000;

/** The default size of the pools of `pg`, `mysql2` and `mariadb`. */
const DEFAULT_POOL_SIZE = 10;

const HANG_MS = 10_000;

const WARNING_INTERVAL_MS = 600_000;
