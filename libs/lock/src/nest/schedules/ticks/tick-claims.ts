/**
 * Makes sure that only one server runs a job for each scheduled time (each tick): that server claims the tick. A claim is the lock
 * `@tick:<at>-<until>:<key>`, which is taken with a long `holdAtLeast` and released at once. The format of this key must not change,
 * because servers with different releases run side by side.
 *
 *     try ──granted──► run
 *      │ ▲──── pause ◄──┬── unavailable
 *      │                ├── closed for a grace period, after a restart of Redis
 *      │                └── busy, within one `ttl` of the store's return
 *      └──busy──► skip
 *
 * - A retry can't cause a second run, because the store grants a claim only once, unless the store has lost its data.
 * - A try that got no response may still have reached the store. Until that try is undone or expires, the claim looks busy to all servers.
 * - No try begins after `MAX_RETRY_MS`, once the next tick is due, or during the shutdown.
 *
 * If the last try gets no response, the job logs a warning and rejects with `LockUnavailableError`. A claim expires 10 minutes after the
 * next tick, and after 24 days at the latest. A store that is restored from a backup may have lost the claim.
 */
import { setMaxListeners } from 'node:events';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { MAX_TIMER_MS } from '../../../utils/with-timeout.js';
import { LockBusyError, LockLostError, LockUnavailableError } from '../../../contracts/lock-error.js';
import { releaseLease, type LockRequest, type LockStrategy } from '../../../contracts/lock-strategy.js';
import { claimKey, MAX_CLOCK_ERROR_MS, type Tick } from '../../../core/features/jobs/tick.js';

/**
 * For how long a server keeps trying to start a scheduled run while the store is down. The run can't start without a lock from the store.
 * The time is generous, because a suspended serverless database needs seconds to wake up.
 */
const MAX_RETRY_MS = 60_000;

/** The delay between two attempts to take the lock for a scheduled run starts at the minimum, and doubles up to the maximum. */
const MIN_PAUSE_MS = 100;
const MAX_PAUSE_MS = 1_000;

/**
 * Tracks this server's pending attempts to claim a scheduled run, which means to take the lock for that scheduled time. The shutdown waits
 * for these attempts, because once this server has that lock, no other server will perform the run.
 */
export class PendingClaims {
  private readonly closing = new AbortController();
  private readonly pending = new Set<Promise<unknown>>();

  constructor() {
    // Every job that sleeps before a retry adds an abort listener to the signal, and Node would warn of a leak above ten listeners.
    setMaxListeners(0, this.signal);
  }

  get isClosed(): boolean {
    return this.signal.aborted;
  }

  /** Aborts when the shutdown begins. */
  get signal(): AbortSignal {
    return this.closing.signal;
  }

  track<T>(claiming: Promise<T>): Promise<T> {
    const forget = (): boolean => this.pending.delete(claiming);
    this.pending.add(claiming);
    claiming.then(forget, forget);
    return claiming;
  }

  /**
   * At shutdown, stops this server from taking further scheduled runs, and ends all retries. Resolves when the pending attempts have
   * settled, and each job whose attempt has succeeded has been called.
   */
  async close(): Promise<void> {
    this.closing.abort();
    if (this.pending.size === 0) return;
    await Promise.allSettled(this.pending);
    await nextTurn();
  }
}

/** A request for the lock that lets only one server run a job at one scheduled time (the tick). */
export interface ClaimRequest {
  readonly strategy: LockStrategy;
  /** The job's keys, joined into one string. */
  readonly key: string;
  readonly tick: Tick;
  readonly ttl: number;
  /** Decides when a failed attempt to take the lock is repeated. If this is absent, there is only one attempt. */
  readonly retries?: TickRetries | undefined;
  /** Whether to try again while the store is unavailable. */
  readonly waitsForStore: boolean;
}

/**
 * Paces and limits one process's retries for one scheduled run of a job. The run needs two locks: first one for its scheduled time, and
 * then the job's own key. The retries for both share one deadline.
 */
export class TickRetries {
  private readonly endsAt = performance.now() + MAX_RETRY_MS;
  private delay = MIN_PAUSE_MS;

  /**
   * Starts the time limit for retrying one scheduled run.
   *
   * @param signal - ends the retries when it aborts
   */
  constructor(
    private readonly tick: Tick,
    private readonly signal: AbortSignal,
  ) {}

  /** Sleeps before the next attempt. Resolves to whether that attempt may still begin. */
  async next(): Promise<boolean> {
    if (!this.mayTryIn(this.delay)) return false;
    await pause(this.delay, this.signal);
    this.delay = Math.min(2 * this.delay, MAX_PAUSE_MS);
    // Check the deadline again, because the process may have been suspended, and have slept for longer than planned.
    return this.mayTryIn(0);
  }

  private mayTryIn(delay: number): boolean {
    const { tick, signal, endsAt } = this;
    const nextTick = tick.until > tick.at ? tick.until : Infinity;
    return !signal.aborted && performance.now() + delay < endsAt && Date.now() + delay < nextTick;
  }
}

/**
 * Whether the store has rejected a lock because it has just restarted. Such an error doesn't show that another server is running the job.
 */
export function isGracePeriod(lockError: unknown): boolean {
  return lockError instanceof LockBusyError && lockError.isGracePeriod === true;
}

/**
 * For how many milliseconds the lock for one scheduled time is kept: until the next scheduled time, plus a margin for servers whose clocks
 * are behind.
 */
function claimDuration({ at, until }: Tick): number {
  return Math.min(until - at + MAX_CLOCK_ERROR_MS, MAX_TIMER_MS);
}

/**
 * Whether the lock that marks a scheduled time as taken would still exist, if a server had run the job on time. Once that lock may have
 * expired, its absence doesn't prove that the run was missed.
 */
export function isWithinClaimLifetime(tick: Tick): boolean {
  return Date.now() < tick.at + claimDuration(tick);
}

/**
 * Takes the lock for one scheduled time of a job, which the store grants only once. Resolves to true if this process got the lock and must
 * run the job, and to false if the lock is taken.
 *
 * @throws {LockUnavailableError} the store did not respond to the last try.
 * @throws {LockBusyError} the store was still in its grace period after a restart at the last try.
 */
export async function claimTick({
  strategy,
  key,
  tick,
  ttl,
  retries,
  waitsForStore,
}: ClaimRequest): Promise<boolean> {
  const request = { key: claimKey(tick, key), waitTime: 0, ttl, holdAtLeast: claimDuration(tick) };
  // A busy lock normally means that another server runs the job, so it is not tried again. But if an attempt of this server got no
  // response, that attempt may itself have taken the lock, for up to one `ttl`. A busy lock is then retried until `retryBusyUntil`.
  // That time is undefined while the store is unavailable. When the store responds again, it is set to about one `ttl` ahead.
  let retryBusyUntil: number | undefined = -Infinity;

  for (;;) {
    const sentAt = performance.now();
    const lockError = await tryClaim(strategy, request);
    if (lockError === undefined) return true;
    if (isGracePeriod(lockError)) {
      if (await retries?.next()) continue;
      throw lockError;
    }
    const isBusy = lockError instanceof LockBusyError;
    retryBusyUntil = isBusy ? (retryBusyUntil ?? performance.now() + ttl + MAX_PAUSE_MS) : undefined;
    if (sentAt > (retryBusyUntil ?? Infinity)) return false;
    if (waitsForStore && (await retries?.next())) continue;
    if (isBusy) return false;
    throw lockError;
  }
}

/**
 * Tries once to take the lock for a scheduled time. Resolves to undefined on success, and to the error if the lock is busy or the store is
 * unavailable, because a retry may help then. Rejects with any other error.
 */
async function tryClaim(strategy: LockStrategy, request: LockRequest): Promise<Error | undefined> {
  try {
    const lease = await strategy.acquire(request);
    try {
      await lease.transaction?.commit();
    } finally {
      // Ignore a failed release. The lock is meant to stay taken anyway (`holdAtLeast`), to tell other servers that this scheduled run is
      // taken.
      await releaseLease(lease, true).catch(() => undefined);
    }
    return undefined;
  } catch (error) {
    if (error instanceof LockBusyError || error instanceof LockUnavailableError) return error;
    if (!(error instanceof LockLostError)) throw error;
    return new LockUnavailableError(`the claim of a tick was lost before its commit (${error.reason}).`, {
      key: request.key,
      cause: error,
    });
  }
}

/** Sleeps until the time is over or the signal aborts. Like the scheduler, it uses the global timers, so a test's fake timers move both. */
function pause(duration: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = (): void => {
      clearTimeout(timer);
      signal.removeEventListener('abort', end);
      resolve();
    };
    const timer = setTimeout(end, duration);
    signal.addEventListener('abort', end);
  });
}
