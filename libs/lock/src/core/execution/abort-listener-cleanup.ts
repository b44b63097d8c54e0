/**
 * Prevents a memory leak through `lease.signal`. A nested call that has borrowed a lock may leave an abort listener behind, for example to
 * end a subscription if the lock is lost later. So such a call gets the combined signal of `AbortSignal.any` itself, which Node keeps in
 * memory for as long as it has a listener. This file removes those listeners once all the call's locks have ended.
 */
import { getEventListeners } from 'node:events';
import type { Hold } from '../call-tree/hold.js';

/**
 * Each lock has a list of the ended nested calls that have left an abort listener behind. From this length on, the calls whose listeners
 * are gone are removed from the list. The number is high, because `fetch()` leaves its listeners in place until a garbage collection.
 */
const MANY_CALLS = 5_000;

interface EndedCall {
  /**
   * The call's `lease.signal`. The reference is weak, because Node still lists a listener after `onabort = null`, so counting listeners
   * can't find every unused signal.
   */
  readonly signal: WeakRef<AbortSignal>;
  /** The call's locks that may still be held. They are awaited from the last to the first. */
  readonly locks: Hold[];
}

const callsByLock = new WeakMap<Hold, EndedCalls>();

/** Called when a call that has borrowed a lock is done. Removes the listeners of its signal once all its locks have ended. */
export function removeListenersAfter(holds: readonly Hold[], signal: AbortSignal): void {
  if (!hasListeners(signal)) return;
  // The locks that the call has acquired itself go last in the list, and so are awaited first, because they keep the call in memory. The
  // locks of outer calls are awaited after them.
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
 * The ended calls whose listeners are removed when one lock ends. Calls that have no listeners left are dropped from time to time, because
 * a leader can make millions of nested calls under one lock.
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
