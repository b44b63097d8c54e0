import { callsAround } from '../../../core/calls/calls-around.js';
import { currentFrame } from '../../../core/tree/frames.js';

/**
 * Keeps the locks around a write until it has ended, also if its method doesn't await it. Call it where the write is asked for,
 * because its first query may come after the method's end.
 *
 * Returns another promise, so that Node still reports an error that the application doesn't handle.
 */
export function keepingLocks<T>(write: Promise<T>): Promise<T> {
  if (currentFrame() === undefined) return write;
  const ends = callsAround().flatMap((call) => (call.isHolding ? [call.beginWrite()] : []));
  return ends.length === 0 ? write : write.finally(() => ends.forEach((end) => end()));
}
