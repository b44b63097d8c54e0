/**
 * Claims a tick, so that only one server runs it. A claim is the lock `@tick:<at>-<until>:<key>`, which is taken with a long `holdAtLeast`
 * and released at once. The format of this key must not change, because servers with different releases run side by side.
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

/** For how long a process retries a claim. A suspended serverless database needs seconds to wake up. */
const MAX_RETRY_MS = 60_000;

/** The pause between two tries starts at the minimum, and doubles up to the maximum. */
const MIN_PAUSE_MS = 100;
const MAX_PAUSE_MS = 1_000;

/**
 * Tracks the claims that are in progress. The shutdown waits for them, because once this server has claimed a tick, no other server will
 * run that tick.
 */
export class PendingClaims {
  private readonly closing = new AbortController();
  private readonly pending = new Set<Promise<unknown>>();

  constructor() {
    // Every claim that pauses before a retry adds an abort listener, and Node would warn of a leak above ten listeners.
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
   * Stops new claims and all retries. Resolves when the pending claims have settled, and the methods of granted claims have been called.
   */
  async close(): Promise<void> {
    this.closing.abort();
    if (this.pending.size === 0) return;
    await Promise.allSettled(this.pending);
    await nextTurn();
  }
}

/** The parameters with which one process claims one tick. */
export interface ClaimRequest {
  readonly strategy: LockStrategy;
  /** The job's keys, joined into one string. */
  readonly key: string;
  readonly tick: Tick;
  readonly ttl: number;
  /** If this is absent, the claim is tried only once. */
  readonly retries?: TickRetries | undefined;
  /** Whether to try again while the store is unavailable. */
  readonly waitsForStore: boolean;
}

/**
 * Paces and limits the retries of one process for one tick. The retries of the claim and then those of the job's key share one deadline.
 */
export class TickRetries {
  private readonly endsAt = performance.now() + MAX_RETRY_MS;
  private delay = MIN_PAUSE_MS;

  /** @param signal - ends the retries */
  constructor(
    private readonly tick: Tick,
    private readonly signal: AbortSignal,
  ) {}

  /** Pauses before the next try. Resolves to whether that try may begin. */
  async next(): Promise<boolean> {
    if (!this.mayTryIn(this.delay)) return false;
    await pause(this.delay, this.signal);
    this.delay = Math.min(2 * this.delay, MAX_PAUSE_MS);
    // Check again, because the process may have been suspended for longer than the pause.
    return this.mayTryIn(0);
  }

  private mayTryIn(delay: number): boolean {
    const { tick, signal, endsAt } = this;
    const nextTick = tick.until > tick.at ? tick.until : Infinity;
    return !signal.aborted && performance.now() + delay < endsAt && Date.now() + delay < nextTick;
  }
}

/** Whether the store has rejected a lock because it has just restarted. Such an error doesn't show that another server has the tick. */
export function isGracePeriod(lockError: unknown): boolean {
  return lockError instanceof LockBusyError && lockError.isGracePeriod === true;
}

/** For how many milliseconds a tick stays claimed. */
function claimDuration({ at, until }: Tick): number {
  return Math.min(until - at + MAX_CLOCK_ERROR_MS, MAX_TIMER_MS);
}

/**
 * Whether a claim that was made on time would not have expired yet. After that expiry, a free claim doesn't prove that the tick never ran.
 */
export function isWithinClaimLifetime(tick: Tick): boolean {
  return Date.now() < tick.at + claimDuration(tick);
}

/**
 * Claims a tick in the store. Resolves to true if this process has got the tick, and to false if the claim is taken.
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
  // After a try without a response, a busy claim may be this process's own try, which expires within one `ttl`. This is the time until
  // which a busy claim is retried for that reason. It is undefined while the store is unavailable.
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

/** Tries the claim once. Resolves to undefined on success, or to an error that a retry might not get. Rejects with any other error. */
async function tryClaim(strategy: LockStrategy, request: LockRequest): Promise<Error | undefined> {
  try {
    const lease = await strategy.acquire(request);
    try {
      await lease.transaction?.commit();
    } finally {
      // A failed release is harmless, because the claim is in the store already.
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
