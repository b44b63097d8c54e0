/** The result of `LockService.list()`: the locks that calls hold or wait for, with their troubles. */
import type { LockHolder } from './lock-strategy.js';

/** The highest value of {@link LockListOptions.limit}. */
export const MAX_LISTED = 1_000;

/** How many finished calls a process keeps for the dashboard's history, per key template such as `stock:<id>`. */
export const MAX_REMEMBERED_CALLS = 256;

/** The options of `LockService.list`. */
export interface LockListOptions {
  /** Lists only the locks whose key, method, server or trace id contains this text. */
  readonly search?: string;
  /**
   * How many locks to list, 1000 at most. Locks that calls wait for come first, with the most troubled lock at the top.
   *
   * @defaultValue 100
   */
  readonly limit?: number;
  /**
   * Lists only the locks of the strategy with this name.
   *
   * @defaultValue all strategies
   */
  readonly strategy?: string;
}

/** Locks that calls hold or wait for now. */
export interface LockList {
  readonly locks: readonly ListedLock[];
  /** How many locks were left out of `locks` because of the option `limit`. */
  readonly more: number;
  /** How many processes have reported their locks for this list. */
  readonly processes: number;
  /** A sentence for the user that says which locks this list can't show, and why. */
  readonly limitation?: string;
}

/**
 * What is wrong with a lock.
 * - `stuck`: held far longer than usual while others want it.
 * - `stuck behind`: its holder waits for another lock that is stuck.
 * - `crowded`: several calls wait for more than a second, or calls wait or fail behind a hold that isn't stuck yet.
 * - `lost`: a holder lost it in the last 15 minutes, or still goes on without it.
 */
export type LockTrouble = 'stuck' | 'stuck behind' | 'crowded' | 'lost';

export interface ListedLock {
  readonly key: string;
  readonly template?: string;
  readonly strategy: string;
  readonly trouble?: LockTrouble;
  /** Only for `trouble: 'lost'`: true if the lock was released by force, rather than having expired. */
  readonly isReleased?: boolean;
  /** The call that has recently lost this lock, or had it released by force. The calls in `holders` got the lock after that. */
  readonly lostBy?: Pick<ListedHolder, 'label' | 'method' | 'process' | 'trace'> & {
    /** Whether the method that has lost the lock is still running. */
    readonly isRunning: boolean;
  };
  /** Only for `trouble: 'stuck behind'`: the key of the other lock, for which this lock's holder is waiting. */
  readonly behind?: string;
  readonly holders: readonly ListedHolder[];
  /** How many calls wait. */
  readonly waiting: number;
  /** Whether `waiting` may be too low, because some process has not reported its waiting calls. */
  readonly isUndercounted?: boolean;
  /**
   * Set if slow calls occupy all database connections of a process, and one of those calls holds or waits for this lock.
   * - `holders`: the number of slow calls.
   * - `calls`: the number of other calls that wait or fail for lack of a connection. It is 0 if none has needed one yet.
   */
  readonly starves?: {
    readonly holders: number;
    readonly calls: number;
    /**
     * The process that has run out of database connections, if its slow call is waiting for this lock. Absent if the slow call holds this
     * lock, because the process is then that of the holder.
     */
    readonly waitingOn?: ListedProcess;
  };
  /** The calls that wait for this lock, in the order of the queue. At most 100 are listed. */
  readonly waiters: readonly ListedWaiter[];
  /** How many times per second this lock was taken recently. It is 0 while calls wait and none gets the lock. */
  readonly rate: number;
  /**
   * How long such a lock is usually held, in milliseconds: the 99th percentile of all keys with the same template, such as `stock:<id>`.
   */
  readonly usualHold?: number;
}

type Blocked = Pick<ListedLock, 'key' | 'strategy' | 'behind'>;

/** Whether one lock is blocked by another: the holder of the lock in the first argument is waiting for the lock `other`. */
export function isBehind({ behind, strategy }: Blocked, other: Blocked): boolean {
  return behind === other.key && strategy === other.strategy;
}

/** Counts the calls that a lock blocks: its own waiters, and the waiters of every lock whose holder is blocked by it. */
export function waitingBehind<Lock extends Blocked & Pick<ListedLock, 'waiting'>>(
  lock: Lock,
  locks: readonly Lock[],
): number {
  const counted = new Set([lock]);
  // The loop also visits the locks that it adds to the set, so it follows a whole chain of waiting holders.
  for (const one of counted) {
    for (const other of locks) if (isBehind(other, one)) counted.add(other);
  }
  return [...counted].reduce((sum, { waiting }) => sum + waiting, 0);
}

/** A call that holds a lock, in the result of `LockService.list()`. Durations are milliseconds, by the clock of the reporting process. */
export interface ListedHolder extends Pick<LockHolder, 'limit' | 'shared'> {
  /** @internal See `LockHolder.closedBy`. */
  readonly closedBy?: LockHolder['closedBy'];
  /** The method that holds the lock, such as `CatalogImport.run`. Absent if the holder's process doesn't respond. */
  readonly label?: string;
  /** If the holder is a method with `@Leader`, that method's name. `label` is just `LockService.lead` in that case. */
  readonly method?: string;
  readonly process: ListedProcess;
  /** The id of the call's trace, if the application uses OpenTelemetry. */
  readonly trace?: string;
  /** Milliseconds for which the call has held the lock. Absent if neither its process nor the store reports that. */
  readonly held?: number;
  /** Milliseconds until the lock expires unless it is renewed, where the store knows them. */
  readonly remaining?: number;
  readonly token?: number;
}

export interface ListedWaiter extends Pick<LockHolder, 'limit' | 'shared'> {
  readonly label?: string;
  /** If the waiter is a method with `@Leader`, that method's name. `label` is just `LockService.lead` in that case. */
  readonly method?: string;
  readonly process: ListedProcess;
  readonly waited: number;
  readonly trace?: string;
  /** The other locks that this call holds while it waits, each with the number of calls that wait for it. */
  readonly holds: readonly { readonly key: string; readonly waiting: number }[];
}

export interface ListedProcess {
  readonly host: string;
  /** The process id, or 0 if the store doesn't say which process it is. */
  readonly pid: number;
  /** A display name of host and process id, such as `vm (4711)`. Set if the host may run several processes. */
  readonly name?: string;
  /** False if the store lists this process as a holder or waiter, but the process doesn't respond when asked for its locks. */
  readonly answers: boolean;
  /**
   * False if this process could not be asked for its locks, because the strategy has no messaging between processes. Its data then comes
   * from the store alone, and `answers` is always true.
   */
  readonly isAsked?: boolean;
}
