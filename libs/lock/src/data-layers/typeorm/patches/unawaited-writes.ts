import { callsAround } from '../../../core/call/holding-call.js';
import { andFinally } from '../../../utils/promises.js';

/**
 * Keeps the running code's locks until a write has ended, even if the locked method doesn't await that write. Call this where the
 * application starts the write, because the write's first query may come only after the method's end.
 *
 * The result is a new promise, so that Node still reports a rejection that the application doesn't handle.
 */
export function keepingLocks<T>(write: Promise<T>): Promise<T> {
  const ends: (() => void)[] = [];
  for (const call of callsAround()) if (call.isHolding) ends.push(call.beginWrite());
  return ends.length === 0 ? write : andFinally(write, () => ends.forEach((end) => end()));
}
