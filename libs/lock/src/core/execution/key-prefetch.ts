/**
 * Implements the option `takeAhead` of `redisLock()`, which saves round trips for a call with many keys. The call still goes through its
 * keys one by one, each with its own events, span and errors.
 *
 *     key 1    is requested as usual, and the same round trip **checks** whether this key and the next keys are free.
 *              Then the call **tries** the keys that were free, up to the first busy one: in parallel, as non-waiting requests.
 *     key 2…   gets the result of its try. If the try failed, or there was none, the key is handled as key 1 was.
 *
 * Prefetching is fair, because a non-waiting request overtakes no waiter. But a call that waits while it holds a later key could deadlock.
 * So the call releases its prefetched keys before any wait: in the store's queue, for a parallel call, or in an instrumentation hook.
 */
import { setImmediate } from 'node:timers';
import { withTimeout } from '../../utils/with-timeout.js';
import { canPrefetch, type PrefetchingStrategy } from '../../contracts/internal/prefetching-strategy.js';
import { LockBusyError, LockShutdownError } from '../../contracts/lock-error.js';
import {
  releaseLease,
  type LockRequest,
  type LockStrategy,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import type { LockedCall } from './locked-call.js';

/**
 * Calls with fewer keys than this take them one by one, instead of requesting the later keys in parallel. Three keys would save only one
 * round trip.
 */
const MIN_KEYS = 4;
const MAX_TRIES = 64;

/**
 * While a call acquires one key, it asks Redis whether its next keys are free. Once it has the key, it waits at most this long for that
 * answer, because the next keys may be on a Cluster node that doesn't respond.
 */
const MAX_CHECK_WAIT_MS = 100;

export class KeyPrefetch {
  /** The index of the key that the call is currently acquiring. */
  private position = 0;
  private readonly tries = new Map<string, Promise<TryResult>>();
  /**
   * The call's keys that Redis has reported as busy. When the call next asks Redis which of its upcoming keys are free, it stops before
   * such a key. So busy keys cause little extra traffic.
   */
  private readonly busy = new Set<string>();
  /**
   * How many {@link acquire} calls are in progress. There can be several, because the application's `LockInstrumentation` may request the
   * same lock twice.
   */
  private pendingAcquires = 0;
  private pauseCheck: NodeJS.Immediate | undefined;
  private isOver = false;

  /**
   * Creates the object that requests a call's later keys ahead of time. Returns undefined if the call must take its keys one by one. That
   * is so with `waitTime: 0`, for example: two such calls could each take a key early that the other needs, and both would fail.
   */
  static of(
    { keysToTake, options }: LockedCall,
    strategies: readonly LockStrategy[],
  ): KeyPrefetch | undefined {
    const isPlain = options.waitTime > 0 && options.holdAtLeast === 0 && options.limit === undefined;
    if (keysToTake.length < MIN_KEYS || !isPlain || !strategies.some(canPrefetch)) return undefined;
    const keys = keysToTake.map(({ key }) => key);
    return new KeyPrefetch(keys, strategies);
  }

  private constructor(
    private readonly keys: readonly string[],
    private readonly strategies: readonly LockStrategy[],
  ) {}

  /** Replaces `strategy.acquire(request)`, and returns the prefetched lease if there is one. */
  async acquire(strategy: LockStrategy, request: LockRequest): Promise<StrategyLease> {
    const { key, signal } = request;
    const trying = this.tries.get(key);
    // Makes the call's abort signal end the wait for a prefetched key. The prefetch requests themselves are sent without the signal,
    // because there can be many, and Node warns of more than ten listeners.
    let abort = (): void => undefined;
    const aborted = new Promise<TryResult>((resolve) => (abort = () => resolve({})));
    signal?.addEventListener('abort', abort);
    this.pendingAcquires += 1;
    try {
      if (trying === undefined || signal?.aborted === true)
        return await this.acquireAndPrefetch(strategy, request);
      const askedAt = performance.now();
      const { lease, error } = await Promise.race([aborted, trying]);
      if (lease !== undefined && this.tries.delete(key)) return lease;
      const waitTime = Math.max(0, request.waitTime - (performance.now() - askedAt));
      if (!(error instanceof LockBusyError)) this.end();
      // The early, non-waiting request for this key has failed. So the key is requested again, this time with waiting, unless:
      // - the error comes from the shutdown, which would not reject a second request, or
      // - the call has no `waitTime` left.
      if (error instanceof LockShutdownError || (error !== undefined && waitTime === 0)) throw error;
      return await this.acquireAndPrefetch(strategy, { ...request, waitTime, isRestOfWait: true });
    } finally {
      signal?.removeEventListener('abort', abort);
      this.pendingAcquires -= 1;
      this.pauseCheck ??= setImmediate(() => {
        this.pauseCheck = undefined;
        if (this.pendingAcquires === 0 && this.tries.size > 0) this.end();
      });
    }
  }

  /** Releases the prefetched keys, and stops prefetching. If the call continues, it takes its remaining keys one by one. */
  end(): void {
    this.isOver = true;
    this.release();
  }

  private async acquireAndPrefetch(strategy: LockStrategy, request: LockRequest): Promise<StrategyLease> {
    this.release();
    const at = (this.position = this.keys.indexOf(request.key, this.position));
    if (this.isOver || !canPrefetch(strategy)) return strategy.acquire(request);
    const mayBeFree = (key: string, i: number): boolean =>
      this.strategies[at + i] === strategy && (i === 0 || !this.busy.has(key)) && strategy.isUnused(key);
    const keys = takeWhile(this.keys.slice(at, at + 1 + MAX_TRIES), mayBeFree);
    // Below, Redis is asked which of the call's next keys are free, so that those can be requested in parallel. `keys` has the current key
    // and those next keys. With fewer than two next keys, asking saves no round trip, so only the current key is requested.
    // Redis is still asked if the current key was busy earlier. If that key is free now, its holder may have released the call's other busy
    // keys too.
    if (keys.length < 3 && !this.busy.has(keys[0])) return strategy.acquire(request);
    let free: readonly boolean[] | undefined;
    const check = Promise.all(keys.map((key) => strategy.looksFree(key))).then((all) => (free = all));
    const lease = await strategy.acquire(request);
    if (free === undefined) await withTimeout(MAX_CHECK_WAIT_MS, check);
    if (free === undefined) this.end();
    else if (!this.isOver) this.tryFreeKeys(strategy, request.ttl, keys, free);
    return lease;
  }

  private tryFreeKeys(
    reader: PrefetchingStrategy,
    ttl: number,
    keys: string[],
    free: readonly boolean[],
  ): void {
    if (free[0] && this.busy.has(keys[0])) this.busy.clear();
    for (const [i, key] of keys.entries()) if (!free[i]) this.busy.add(key);
    // `free` tells which keys Redis has reported as free. Request the call's next keys in parallel, up to the first busy one. If the
    // current key (`keys[0]`) was busy, request nothing: the call has had to wait for that key, so the report is outdated.
    for (const key of takeWhile(keys, (each, i) => free[i] && (i === 0 || reader.isUnused(each))).slice(1))
      this.tries.set(key, reader.acquire({ key, waitTime: 0, ttl, holdAtLeast: 0 }).then(granted, refused));
  }

  /**
   * Releases the keys that were acquired ahead of time. If such a request is still pending, its key is released when the response arrives.
   * If a release fails, the strategy repeats it, or the lock expires.
   */
  private release(): void {
    for (const each of this.tries.values())
      each.then(({ lease }) => lease && releaseLease(lease, false)).catch(() => undefined);
    this.tries.clear();
  }
}

type TryResult = { readonly lease?: StrategyLease; readonly error?: Error };
const granted = (lease: StrategyLease): TryResult => ({ lease });
const refused = (error: Error): TryResult => ({ error });

function takeWhile(keys: string[], isIn: (key: string, i: number) => boolean): string[] {
  const end = keys.findIndex((key, i) => !isIn(key, i));
  return end < 0 ? keys : keys.slice(0, end);
}
