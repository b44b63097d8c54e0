/** The public contract between `leaseLock()` and a store: what a store must implement, and what it gets and returns. */
import type { LockState } from '../../contracts/lock-strategy.js';

/** Identifies a lease in a store: the lock's key, and the call that holds or wants the lock. */
export interface StoredLease {
  readonly key: string;
  /** A unique id of the call, which also names its process: `process 4711 on web-1 (kq2VbA7xTzLm) #17`. At most 128 characters of ASCII. */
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
  /** If the lock was not taken: the name of its current holder, for the `LockBusyError`. */
  readonly holder?: string;
  /** Whether the store has reserved the lock for this call, so that it gets the lock next. The call then polls more often. */
  readonly isNext?: boolean;
  /**
   * Set this if the store refuses a lock that possibly has no holder, for example because the lock is reserved for another waiter. The
   * value is the number of milliseconds until it is clear who gets the lock.
   *
   * The refused call keeps trying for that long, even with `waitTime: 0`. Otherwise all servers could skip a scheduled job as "busy",
   * although none of them runs it.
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

  /** Tries once to take the lock for `claim.owner`. That must succeed if the lock is free, or if its previous lease has expired. */
  take(claim: LeaseClaim): Promise<LeaseAnswer>;
  /**
   * Keeps the lock of `lease.owner` for at least `duration` milliseconds from now, and never shortens it. Resolves to whether that owner
   * still had the lock. A store that knows why the lock is gone may reject with a `LockLostError` instead, whose `reason` the holder gets.
   */
  renew(lease: StoredLease, duration: number): Promise<boolean>;
  /** Releases the lock, but only if `lease.owner` still holds it. Nobody may take the lock for another `delay` milliseconds. */
  release(lease: StoredLease, delay: number): Promise<void>;

  /** Called when the application starts. It should throw only for a problem that won't go away, such as a wrong configuration. */
  connect?(): Promise<void>;
  /** Closes the store's connections and stops its timers. Called at shutdown, after the last lock was released. */
  close?(): Promise<void>;
  /** Returns the lock's holder, and the waiters that the store knows of. The library adds the calls that wait in this process. */
  inspect?(key: string): Promise<LockState>;
  /** The locks that are held, as in `LockStrategy.list`. */
  list?(options: { search?: string; limit: number }): Promise<readonly LockState[]>;
  /**
   * Releases a lock by force, and resolves to whether it was held. With a `token`, it should release only the holder that has this fencing
   * token, but a store may ignore the token.
   */
  forceRelease?(key: string, token?: number): Promise<boolean>;
  /**
   * Releases a lock by force, but only if its holder has this fencing token. The store must refuse that holder's renewals from then on.
   * Resolves to whether the lock was released. Implementing this method tells the library that the store really checks tokens.
   */
  forceReleaseByToken?(key: string, token: number): Promise<boolean>;
}
