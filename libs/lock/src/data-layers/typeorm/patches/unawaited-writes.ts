import { callsAround } from '../../../core/call/holding-call.js';
import { andFinally } from '../../../utils/promises.js';

/**
 * Keeps the locks around a write until it has ended, also if its method doesn't await it. Call it where the write is asked for,
 * because its first query may come after the method's end.
 *
 * Returns another promise, so that Node still reports an error that the application doesn't handle.
 */
export function keepingLocks<T>(write: Promise<T>): Promise<T> {
  const ends: (() => void)[] = [];
  for (const call of callsAround()) if (call.isHolding) ends.push(call.beginWrite());
  return ends.length === 0 ? write : andFinally(write, () => ends.forEach((end) => end()));
}
