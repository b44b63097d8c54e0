/**
 * **Passing** a lock: a holder that ends while another call of its process waits doesn't release the lock in the store. The waiter starts in
 * the next turn of the event loop, with the same owner and the next fencing token. That saves a release and a take, and doubles the rate of
 * a hot key. Only `sqlLock()` does this.
 *
 *     take ──► call 1 ──pass──► call 2 ──pass──► call 3 ──► release
 *     │                         └ renewal        └ renewal
 *     └──────── at most MAX_PASSING_MS ─────────►│
 *
 * - To the store and to other processes, these calls are one holder.
 * - A call that was passed a lock renews it at once, while its method runs. That renewal *records* the call's token in the store.
 * - A pass doesn't ask the store. So a forced release must not open the lock for others while it can still be passed.
 */
import type { LeaseStore, StoredLease } from './lease-store.js';

/** For how long after it has asked the store for a lock a process may pass that lock from call to call. */
export const MAX_PASSING_MS = 50;

/** A lease that may have been passed to its call. */
export interface PassedLease extends StoredLease {
  /** The call's fencing token, as long as the store may not have recorded it. The store records it with a renewal or the release. */
  readonly newToken?: number;
}

/** A lock that one call leaves to the next call of its process. */
export interface PassedLock {
  readonly stored: PassedLease;
  /** The fencing token of the call that has ended. */
  readonly token: number;
  /** The `ttl` for which the lock was taken. */
  readonly lasts: number;
  /** Returns the milliseconds since the store was asked for the lock. */
  readonly age: () => number;
}

/** A built-in store whose locks may be passed. Its `renew` and `release` get a {@link PassedLease}. */
export interface PassingStore extends LeaseStore {
  /** Whether calls may count up from this token of a take. The store's next token must be higher than theirs, even if the process dies. */
  isPassable(token: number): boolean;
  /**
   * Releases a lock by force, in place of `forceRelease` and `forceReleaseByToken`. It may wait first, and the holder may change meanwhile.
   * So it resolves to the owner that has lost the lock, or to undefined if nothing was released.
   */
  evict(key: string, token?: number): Promise<string | undefined>;
}

export function isPassingStore(store: LeaseStore): store is PassingStore {
  return 'isPassable' in store && 'evict' in store;
}
