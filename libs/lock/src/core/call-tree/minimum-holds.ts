/**
 * `holdAtLeast` among the calls of one transaction. The transaction keeps their lock, so the store sees only the first call. Without this
 * file, three calls with `holdAtLeast` and `'skip'` in one order would send three mails.
 */
import { processGlobal } from '../../utils/process-global.js';
import type { Granted } from './hold.js';

/** Per kept lock: when the `holdAtLeast` of its last calls ends, by `performance.now()`. */
const ends = processGlobal('throttles', () => new WeakMap<Granted, readonly { readonly at: number }[]>());

/** Returns a function that takes it back. */
export function startThrottle(granted: Granted, holdAtLeast: number): () => void {
  const now = performance.now();
  const end = { at: now + holdAtLeast };
  const keep = (isKept: (each: typeof end) => boolean): (typeof end)[] =>
    ends.get(granted)?.filter(isKept) ?? [];
  ends.set(granted, [...keep(({ at }) => at > now), end]);
  return () =>
    void ends.set(
      granted,
      keep((each) => each !== end),
    );
}

/** Whether a call would wait in vain outside the transaction. One that would get the key in time may have it at once. */
export function isThrottled(granted: Granted, waitTime: number, limit = 1): boolean {
  const lasting = ends.get(granted)?.filter(({ at }) => at > performance.now() + waitTime);
  return lasting !== undefined && lasting.length >= limit;
}
