import { LockError } from '../../contracts/lock-error.js';
import type { LaterKeys, LockStrategy } from '../../contracts/lock-strategy.js';
import { lenderOf } from '../call-tree/reentrancy.js';
import type { CallKey } from '../call/call-keys.js';
import type { LockedCall } from './locked-call.js';
import type { TrackedLock, LockTracker } from '../diagnostics/lock-tracker.js';

/**
 * Tracks which key a call with several keys of `typeormLock()` is waiting for. That strategy waits for the call's later keys during the
 * request for the first key, while the call has no connection yet. It then locks all of them in one transaction.
 *
 * Warnings, events and the dashboard must name the key that is actually busy. So each key has its own {@link TrackedLock}, and all but one
 * are paused. The wait for a later key is resumed when the call requests that key.
 */
export class MultiKeyWaits implements LaterKeys {
  readonly keys: readonly string[];
  private readonly waits = new Map<string, TrackedLock>();
  /** The wait for the key that the strategy is currently waiting for. Undefined outside {@link during}. */
  private current: TrackedLock | undefined;

  /**
   * Returns undefined if no request of the call will wait for later keys.
   *
   * @param begin - records that the call has begun to wait for a key
   */
  static of(
    { keysToTake, outer }: LockedCall,
    strategies: readonly LockStrategy[],
    calls: LockTracker,
    begin: (key: CallKey) => TrackedLock,
  ): MultiKeyWaits | undefined {
    const at = strategies.findIndex((strategy) => strategy.locksInTransaction === true);
    if (at < 0) return undefined;
    const later = new Map<string, CallKey>();
    // The later keys must be consecutive, so the loop stops at a key of another strategy. Taking any later
    // key before that one would break the order in which all calls lock, and could deadlock.
    for (let next = at + 1; strategies[next] === strategies[at]; next += 1) {
      const key = keysToTake[next];
      if (lenderOf(outer, strategies[at], key.key) === undefined) later.set(key.key, key);
    }
    if (later.size === 0) return undefined;
    return new MultiKeyWaits(strategies[at], keysToTake[at], later, calls, begin);
  }

  private constructor(
    readonly strategy: LockStrategy,
    readonly first: CallKey,
    private readonly later: ReadonlyMap<string, CallKey>,
    private readonly calls: LockTracker,
    private readonly begin: (key: CallKey) => TrackedLock,
  ) {
    this.keys = [...later.keys()];
  }

  /**
   * Runs the request for the first key. During the request, the strategy reports the key that it is waiting
   * for to {@link waitsFor}. Reports after the end of the request, as after a timeout, are ignored.
   */
  async during<T>(first: TrackedLock, request: () => Promise<T>): Promise<T> {
    this.waits.set(this.first.key, (this.current = first));
    try {
      return await request();
    } finally {
      this.waitsFor(undefined);
      this.current = undefined;
    }
  }

  waitsFor(later: string | undefined): void {
    const { current } = this;
    const key = (later === undefined ? undefined : this.later.get(later)) ?? this.first;
    if (current === undefined || current === this.waits.get(key.key)) return;
    this.waits.set(key.key, (this.current = this.resume(key) ?? this.begin(key)));
    this.calls.pause(current);
  }

  /**
   * Returns the key that an error is about, if that is one of the call's later keys. Otherwise undefined. The
   * request for the first key can fail with such an error.
   */
  keyOf(error: unknown): CallKey | undefined {
    return error instanceof LockError && error.key !== undefined ? this.later.get(error.key) : undefined;
  }

  /**
   * Resumes the paused wait for a key, and returns it. Undefined if the call has not waited for this key yet.
   */
  resume({ key }: CallKey): TrackedLock | undefined {
    const tracked = this.waits.get(key);
    if (tracked !== undefined) this.calls.resume(tracked);
    return tracked;
  }
}
