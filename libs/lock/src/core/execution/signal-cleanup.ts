/**
 * A call that has borrowed a lock may leave a listener on its signal, which ends a subscription at a later loss. So it gets the combined
 * signal itself, which Node keeps for as long as it has a listener. This file removes those listeners when no lock is left to lose.
 */
import { getEventListeners } from 'node:events';
import type { Hold } from '../call-tree/hold.js';

/** High, because `fetch()` leaves its listeners until a garbage collection. */
const MANY_CALLS = 5_000;

interface EndedCall {
  /** Weak, because Node still lists a listener after `onabort = null`. */
  readonly signal: WeakRef<AbortSignal>;
  /** Its locks that may still be held. */
  readonly locks: Hold[];
}

const callsByLock = new WeakMap<Hold, EndedCalls>();

/** Called when a borrower is done. */
export function removeListenersAfter(holds: readonly Hold[], signal: AbortSignal): void {
  if (!isHeard(signal)) return;
  // It waits for its own locks first, because they keep it in memory.
  const own = holds.filter(({ lender }) => lender === undefined);
  const borrowed = holds.filter(({ lender }) => lender !== undefined).map(({ first }) => first);
  waitForNextLock({ signal: new WeakRef(signal), locks: [...borrowed, ...own] });
}

function waitForNextLock(call: EndedCall): void {
  const lock = call.locks.pop();
  if (lock === undefined) return removeListeners(call.signal.deref());
  const calls = callsByLock.getOrInsertComputed(lock, () => new EndedCalls(lock));
  calls.add(call);
}

/** The calls that wait for the end of one lock. It forgets those whose listeners are gone, because a leader can make millions. */
class EndedCalls {
  private calls: EndedCall[] = [];
  private sweepAt = MANY_CALLS;

  constructor(lock: Hold) {
    void lock.ended().then(() => {
      callsByLock.delete(lock);
      this.calls.forEach(waitForNextLock);
    });
  }

  add(call: EndedCall): void {
    if (this.calls.push(call) < this.sweepAt) return;
    this.calls = this.calls.filter(({ signal }) => isHeard(signal.deref()));
    this.sweepAt = Math.max(MANY_CALLS, 2 * this.calls.length);
  }
}

function isHeard(signal: AbortSignal | undefined): boolean {
  return signal !== undefined && getEventListeners(signal, 'abort').length > 0;
}

function removeListeners(signal: AbortSignal | undefined): void {
  if (signal === undefined) return;
  for (const listener of getEventListeners(signal, 'abort'))
    for (const capture of [false, true])
      signal.removeEventListener('abort', listener as () => void, { capture });
}
