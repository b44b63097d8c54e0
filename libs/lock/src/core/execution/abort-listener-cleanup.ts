/**
 * Removes leftover abort listeners from the `lease.signal` of nested calls that reuse an outer lock.
 *
 * Such a listener may outlive its call on purpose, for example to end a subscription if the outer lock is lost later. But the signal comes
 * from `AbortSignal.any`, and Node keeps such a signal in memory for as long as it has a listener. So the listeners are removed once all
 * the call's locks are released.
 */
import { getEventListeners } from 'node:events';
import type { Hold } from '../call-tree/hold.js';

/**
 * How many ended calls with leftover abort listeners one lock tracks before it drops those whose listeners are gone by now. The number is
 * high, because `fetch()` leaves its listeners in place until a garbage collection.
 */
const MANY_CALLS = 5_000;

interface EndedCall {
  /**
   * The call's `lease.signal`, held weakly so that an unused signal can be garbage collected. Counting its listeners would not find every
   * unused signal, because Node still lists a listener after `onabort = null`.
   */
  readonly signal: WeakRef<AbortSignal>;
  /**
   * The call's locks that may still be held. Once all are released, the abort listeners are removed from `signal`. The locks are waited for
   * one by one, from the end of the list.
   */
  readonly locks: Hold[];
}

const callsByLock = new WeakMap<Hold, EndedCalls>();

/**
 * Called when a nested call that reused an outer lock is done. Once all of the call's locks are released, removes the abort listeners from
 * its `lease.signal`, so that they don't leak memory.
 */
export function removeListenersAfter(holds: readonly Hold[], signal: AbortSignal): void {
  if (!hasListeners(signal)) return;
  // The abort listeners are removed once all the call's locks are released. `waitForNextLock` waits for the locks from the end of the list,
  // and each lock keeps the call in memory while it is waited for. The locks that the call acquired itself keep it in memory anyway. So
  // they go at the end, and are waited for before the locks that it reuses from outer calls.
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

/**
 * The finished nested calls that have reused one lock, and have left abort listeners on their `lease.signal`. Those listeners must stay
 * until the lock is released. Calls without listeners are dropped from time to time, because one long-held lock can see millions of nested
 * calls.
 */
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
    this.calls = this.calls.filter(({ signal }) => hasListeners(signal.deref()));
    this.sweepAt = Math.max(MANY_CALLS, 2 * this.calls.length);
  }
}

function hasListeners(signal: AbortSignal | undefined): boolean {
  return signal !== undefined && getEventListeners(signal, 'abort').length > 0;
}

function removeListeners(signal: AbortSignal | undefined): void {
  if (signal === undefined) return;
  for (const listener of getEventListeners(signal, 'abort'))
    for (const capture of [false, true])
      signal.removeEventListener('abort', listener as () => void, { capture });
}
