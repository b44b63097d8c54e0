/**
 * Enforces `holdAtLeast` among the calls inside one transaction. The transaction keeps the lock after the first call, so the store never
 * sees the later calls. Without this file, three calls of a mail method with `holdAtLeast` and `whenBusy: 'skip'` in one transaction would
 * send three mails.
 */
import { processGlobal } from '../../utils/process-global.js';
import type { GrantedLock } from './hold.js';

/**
 * The option `holdAtLeast` blocks a key for some time after a call has taken it. For each lock that a transaction keeps, this map has the
 * times at which those blocks end, one per recent call. The times are by `performance.now()`.
 */
const minimumHoldEnds = processGlobal(
  'throttles',
  () => new WeakMap<GrantedLock, readonly { readonly at: number }[]>(),
);

/** Blocks the lock for later calls in the transaction for `holdAtLeast` milliseconds. Returns a function that undoes this. */
export function startMinimumHold(granted: GrantedLock, holdAtLeast: number): () => void {
  const now = performance.now();
  const end = { at: now + holdAtLeast };
  const keep = (isKept: (each: typeof end) => boolean): (typeof end)[] =>
    minimumHoldEnds.get(granted)?.filter(isKept) ?? [];
  minimumHoldEnds.set(granted, [...keep(({ at }) => at > now), end]);
  return () =>
    void minimumHoldEnds.set(
      granted,
      keep((each) => each !== end),
    );
}

/**
 * Whether a call must fail as busy because of the `holdAtLeast` of earlier calls in the same transaction. That is so if the key stays
 * blocked for longer than the call's `waitTime`. If the block ends sooner, the call gets the key at once, without waiting.
 */
export function isBlockedByMinimumHold(granted: GrantedLock, waitTime: number, limit = 1): boolean {
  const lasting = minimumHoldEnds.get(granted)?.filter(({ at }) => at > performance.now() + waitTime);
  return lasting !== undefined && lasting.length >= limit;
}
