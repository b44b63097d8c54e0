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
  /**
   * How many milliseconds the call has waited for the lock so far. This field, `patience` and `wasRefused` matter only to a store that
   * serves the longest waiter first ({@link LeaseStore.queues}).
   */
  readonly waited: number;
  /** How many more milliseconds the call is willing to wait for the lock. It is 0 on the call's last try. */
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
   * Set this if the store refuses the lock although it may be free, for example because it is reserved for another waiter. The value is the
   * number of milliseconds until that is settled.
   *
   * Even a call with `waitTime: 0` keeps trying for that long. If it failed as "busy" at once, all servers could skip a job that none of
   * them runs.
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
  /** Set this if `take` returns a fencing token: a safe integer that is higher than the tokens of all earlier holders of the key. */
  readonly fencing?: boolean;
  /**
   * Set this if `take` reserves a free lock for the call that has waited longest. Without it, a process that always has waiters leaves the
   * lock free for a moment every second, so that other processes get a chance.
   */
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
   * Releases a lock by force, but only if its holder has this fencing token. The store must refuse that holder's renewals from then on.
   * Resolves to whether the lock was released. Implementing this method tells the library that the store really checks tokens.
   */
  forceReleaseByToken?(key: string, token: number): Promise<boolean>;
}
