import { LockError } from '../../contracts/lock-error.js';
import type { LaterKeys, LockStrategy } from '../../contracts/lock-strategy.js';
import { lenderOf } from '../call-tree/reentrancy.js';
import type { CallKey } from '../call/call-keys.js';
import type { LockedCall } from './locked-call.js';
import type { TrackedLock, LockTracker } from '../diagnostics/lock-tracker.js';

/**
 * The keys that a call takes after its first key of `typeormLock()`, in the same transaction. That strategy waits for them during the
 * request for the first key, while the call has no connection yet.
 *
 * Warnings, events and the live page must name the key that is busy. So each key has its own {@link TrackedLock}, and all but one are
 * paused. A later key's goes on when the call asks for that key.
 */
export class MultiKeyWaits implements LaterKeys {
  readonly keys: readonly string[];
  private readonly waits = new Map<string, TrackedLock>();
  /** The wait that is not paused. Undefined outside {@link during}. */
  private current: TrackedLock | undefined;

  /**
   * Undefined if the call has no such keys.
   *
   * @param begin - lists the call as a waiter for a key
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
    // A key of another strategy ends them, because its holder may be waiting for one of the keys after it.
    for (let next = at + 1; strategies[next] === strategies[at]; next += 1) {
      const key = keysToTake[next];
      if (lenderOf(outer, strategies[at], key.key) === undefined) later.set(key.key, key);
    }
    return later.size === 0 ? undefined : new MultiKeyWaits(keysToTake[at], later, calls, begin);
  }

  private constructor(
    readonly first: CallKey,
    private readonly later: ReadonlyMap<string, CallKey>,
    private readonly calls: LockTracker,
    private readonly begin: (key: CallKey) => TrackedLock,
  ) {
    this.keys = [...later.keys()];
  }

  /** Asks for the first key. An instrumentation may end this wait while the strategy's goes on. */
  async during<T>(first: TrackedLock, ask: () => Promise<T>): Promise<T> {
    this.waits.set(this.first.key, (this.current = first));
    try {
      return await ask();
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

  /** The later key that an error of the request for the first key names, if any. */
  keyOf(error: unknown): CallKey | undefined {
    return error instanceof LockError && error.key !== undefined ? this.later.get(error.key) : undefined;
  }

  /** Goes on with the wait for a key, if the call has waited for it before. */
  resume({ key }: CallKey): TrackedLock | undefined {
    const running = this.waits.get(key);
    if (running !== undefined) this.calls.resume(running);
    return running;
  }
}
