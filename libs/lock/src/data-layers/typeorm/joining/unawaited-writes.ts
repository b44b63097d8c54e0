import { callsAround } from '../../../core/calls/calls-around.js';
import { isRead } from '../../../sql/statements.js';

/**
 * Keeps the locks around a write until it has ended, also if its method doesn't await it. Call it where the write is asked for,
 * because its first query may come after the method's end.
 *
 * Returns another promise, so that Node still reports an error that the application doesn't handle.
 */
export function keepingLocks<T>(write: Promise<T>): Promise<T> {
  const ends = callsAround().flatMap((call) => (call.isHolding ? [call.beginWrite()] : []));
  return ends.length === 0 ? write : write.finally(() => ends.forEach((end) => end()));
}

export function keepingLocksIfWrite<T>(sql: unknown, answer: Promise<T>): Promise<T> {
  return typeof sql === 'string' && callsAround().length > 0 && !isRead(sql) ? keepingLocks(answer) : answer;
}
