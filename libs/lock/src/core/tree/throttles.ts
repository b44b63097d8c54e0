/**
 * `holdAtLeast` among the calls of one transaction. The transaction keeps their lock, so the store sees only the first call. Without this
 * file, three calls with `holdAtLeast` and `'skip'` in one order would send three mails.
 */
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import type { Granted } from './hold.js';

/** Per kept lock: when the `holdAtLeast` of its last calls ends, by `performance.now()`. */
const ends = sharedByCopies('throttles', () => new WeakMap<Granted, readonly number[]>());

export function startThrottle(granted: Granted, holdAtLeast: number, limit = 1): void {
  if (limit === Infinity) return;
  ends.set(granted, [...(ends.get(granted) ?? []), performance.now() + holdAtLeast].slice(-limit));
}

/** Whether a call would wait in vain outside the transaction. One that would get the key in time may have it at once. */
export function isThrottled(granted: Granted, waitTime: number, limit = 1): boolean {
  const lasting = ends.get(granted)?.filter((end) => end > performance.now() + waitTime);
  return lasting !== undefined && lasting.length >= limit;
}
