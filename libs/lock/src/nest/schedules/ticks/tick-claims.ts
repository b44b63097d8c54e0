/**
 * The claim of a tick: the lock `@tick:<at>-<until>:<key>`, taken with a long `holdAtLeast` and released at once. Processes of
 * all releases must agree on this key.
 *
 *     try ──granted──► run
 *      │ ▲──── pause ◄──┬── unavailable
 *      │                ├── closed for a grace period, after a restart of Redis
 *      │                └── busy, within one `ttl` of the store's return
 *      └──busy──► skip
 *
 * - A second try causes no second run, because the store grants a claim once, unless it has lost its data.
 * - A try without an answer may have reached the store. Until that is undone or expires, the claim looks busy to all servers.
 * - No try begins after `MAX_RETRY_MS`, once the next tick is due, or during the shut-down.
 *
 * If the last try gets no answer, the job warns, and rejects with `LockUnavailableError`. A claim expires 10 minutes after the next tick,
 * and after 24 days at the latest. A store that is restored from a backup may have forgotten it.
 */
import { setMaxListeners } from 'node:events';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { LONGEST_TIMER } from '../../../utils/with-timeout.js';
import { LockBusyError, LockLostError, LockUnavailableError } from '../../../contracts/lock-error.js';
import { releaseLease, type LockRequest, type LockStrategy } from '../../../contracts/lock-strategy.js';
import { claimKey, MAX_CLOCK_ERROR_MS, type Tick } from '../../../core/features/jobs/tick.js';

/** For how long a claim is tried again. A suspended database needs seconds to wake. */
const MAX_RETRY_MS = 60_000;

/** The pauses between the tries. They double. */
const MIN_PAUSE_MS = 100;
const MAX_PAUSE_MS = 1_000;

/** The claims that are under way. The shut-down waits for them, because no other server runs a tick that this one has claimed. */
export class OpenClaims {
  private readonly closing = new AbortController();
  private readonly open = new Set<Promise<unknown>>();

  constructor() {
    // Every claim that pauses adds a listener, and Node warns of more than ten.
    setMaxListeners(0, this.signal);
  }

  get isClosed(): boolean {
    return this.signal.aborted;
  }

  /** Aborts when the shut-down begins. */
  get signal(): AbortSignal {
    return this.closing.signal;
  }

  track<T>(claiming: Promise<T>): Promise<T> {
    const forget = (): boolean => this.open.delete(claiming);
    this.open.add(claiming);
    claiming.then(forget, forget);
    return claiming;
  }

  /** Refuses further claims, and ends the retries. Resolves when the methods of the last claims have been called. */
  async close(): Promise<void> {
    this.closing.abort();
    if (this.open.size === 0) return;
    await Promise.allSettled(this.open);
    await nextTurn();
  }
}

/** One process's wish to run one tick. */
export interface Claim {
  readonly strategy: LockStrategy;
  /** The job's keys, in one text. */
  readonly key: string;
  readonly tick: Tick;
  readonly ttl: number;
  /** Absent for a single try. */
  readonly retries?: TickRetries | undefined;
  /** Whether to try again while the store is unavailable. */
  readonly waitsForStore: boolean;
}

/** The time in which one process tries again for one tick: first for its claim, and then for the job's key. */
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
    // The process may have been paused for longer.
    return this.mayTryIn(0);
  }

  private mayTryIn(delay: number): boolean {
    const { tick, signal, endsAt } = this;
    const nextTick = tick.until > tick.at ? tick.until : Infinity;
    return !signal.aborted && performance.now() + delay < endsAt && Date.now() + delay < nextTick;
  }
}

/** Such a refusal doesn't show that another server has the tick. */
export function isGracePeriod(refusal: unknown): boolean {
  return refusal instanceof LockBusyError && refusal.isGracePeriod === true;
}

/** For how many milliseconds a tick stays claimed. */
function claimDuration({ at, until }: Tick): number {
  return Math.min(until - at + MAX_CLOCK_ERROR_MS, LONGEST_TIMER);
}

/** Whether a claim that was made on time would still stand. After that, a free claim doesn't show that the tick has not run. */
export function isClaimKept(tick: Tick): boolean {
  return Date.now() < tick.at + claimDuration(tick);
}

/**
 * Resolves to whether this process has got the tick.
 *
 * @throws {LockUnavailableError} the store did not answer the last try.
 * @throws {LockBusyError} the last try has met a grace period.
 */
export async function claimTick({
  strategy,
  key,
  tick,
  ttl,
  retries,
  waitsForStore,
}: Claim): Promise<boolean> {
  const request = { key: claimKey(tick, key), waitTime: 0, ttl, holdAtLeast: claimDuration(tick) };
  // Until when a busy claim may be an earlier try of this process. Undefined while the store is unavailable.
  let doubtEndsAt: number | undefined = -Infinity;

  for (;;) {
    const sentAt = performance.now();
    const refusal = await tryClaim(strategy, request);
    if (refusal === undefined) return true;
    if (isGracePeriod(refusal)) {
      if (await retries?.next()) continue;
      throw refusal;
    }
    const isBusy = refusal instanceof LockBusyError;
    doubtEndsAt = isBusy ? (doubtEndsAt ?? performance.now() + ttl + MAX_PAUSE_MS) : undefined;
    if (sentAt > (doubtEndsAt ?? Infinity)) return false;
    if (waitsForStore && (await retries?.next())) continue;
    if (isBusy) return false;
    throw refusal;
  }
}

/** Resolves to undefined if the claim stands, or else to an error that a later try may not have. */
async function tryClaim(strategy: LockStrategy, request: LockRequest): Promise<Error | undefined> {
  try {
    const lease = await strategy.acquire(request);
    try {
      await lease.transaction?.commit();
    } finally {
      // The claim stands without it.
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

/** On the global timers, as the scheduler is, so that the fake timers of a test move both. */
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
