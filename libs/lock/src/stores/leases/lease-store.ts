/** The public contract between `leaseLock()` and a store: what a store must implement, and what it gets and returns. */
import type { LockState } from '../../contracts/lock-strategy.js';

/** One call's lease, as a store knows it. */
export interface StoredLease {
  readonly key: string;
  /** Names the call and its process, and no other: `process 4711 on web-1 (kq2VbA7xTzLm) #17`. At most 128 characters of ASCII. */
  readonly owner: string;
}

/** One try to take a lock. All durations are milliseconds. */
export interface LeaseClaim extends StoredLease {
  /** How long the store must keep the lock. It includes a margin for clocks that differ in speed. */
  readonly duration: number;
  /** How long the call has waited so far. Only a store that sets {@link LeaseStore.queues} needs this, `patience` and `wasRefused`. */
  readonly waited: number;
  /** How much longer the call will wait. 0 at its last try. */
  readonly patience: number;
  /** Whether the store has refused the call's previous try. */
  readonly wasRefused: boolean;
}

/** What a store returns for a {@link LeaseClaim}. */
export interface LeaseAnswer {
  readonly isTaken: boolean;
  /** The fencing token of a lock that is taken, if the store has {@link LeaseStore.fencing}. */
  readonly token?: number;
  /** Who has the lock instead, for the `LockBusyError`. */
  readonly holder?: string;
  /** Whether the store keeps the lock for this call when it becomes free. The call then tries again sooner. */
  readonly isNext?: boolean;
  /**
   * Present if the store refuses although no call may hold the lock: milliseconds within which that is decided. Even a
   * non-waiting call tries again for that long, because "busy" would let all servers skip a job.
   */
  readonly undecidedFor?: number;
}

/**
 * A store that frees locks by itself after a time. `leaseLock()` makes a strategy of it, which waits, renews, and reports a loss.
 *
 * Each operation must be atomic, and may arrive late or twice. An operation that can't reach the store rejects with any
 * error. A `LockConfigurationError` ends a wait at once.
 *
 * If an operation throws, or doesn't respond within `timeout`, the call gets a `LockUnavailableError`. A `LockError` is passed on
 * unchanged. Only `renew` may throw a `LockLostError`. If `take` times out, the strategy calls `release` as a precaution.
 *
 * @publicApi
 */
export interface LeaseStore {
  /** The name of the store in messages, such as `DynamoDB`. */
  readonly name?: string;
  /** Whether `take` returns a token: a safe integer above those of all earlier holders of the key. */
  readonly fencing?: boolean;
  /** Whether `take` keeps a free lock for the longest waiter. Otherwise a process that always has waiters pauses every second. */
  readonly queues?: boolean;

  /** Gives the lock to the owner if it is free, or has expired. */
  take(claim: LeaseClaim): Promise<LeaseAnswer>;
  /**
   * Keeps the owner's lock for at least `duration` milliseconds from now, and never shortens it. Resolves to whether it had the lock.
   * A store that knows why the lock is gone may reject with a `LockLostError` instead. The holder gets its `reason`.
   */
  renew(lease: StoredLease, duration: number): Promise<boolean>;
  /** Takes the lock from the owner, if it has it. The lock then stays closed for `delay` milliseconds. */
  release(lease: StoredLease, delay: number): Promise<void>;

  /** Called when the application starts. Throws only for what can never work. */
  connect?(): Promise<void>;
  /** Ends connections and timers, after the last release. */
  close?(): Promise<void>;
  /** The holder, and the waiters that the store knows. The strategy adds the waiters of its own process. */
  inspect?(key: string): Promise<LockState>;
  /** The locks that are held, as in `LockStrategy.list`. */
  list?(options: { search?: string; limit: number }): Promise<readonly LockState[]>;
  /**
   * Frees the lock, or with a `token` only that of the holder with this token. Resolves to whether it was held. A store may ignore the
   * token.
   */
  forceRelease?(key: string, token?: number): Promise<boolean>;
  /**
   * Frees the lock only if its holder has this token, and refuses that holder's renewals from then on. Resolves to whether it
   * did. By this method a store declares that it checks tokens.
   */
  forceReleaseByToken?(key: string, token: number): Promise<boolean>;
}
