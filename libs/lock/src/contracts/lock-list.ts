/** The result of `LockService.list()`: the locks that calls hold or wait for, with their troubles. */
import type { LockHolder } from './lock-strategy.js';

/** The most locks that {@link LockListOptions.limit} takes. */
export const MAX_LISTED = 1_000;

/** How many ended calls of one key template a process remembers. */
export const MAX_REMEMBERED_CALLS = 256;

/** The options of `LockService.list`. */
export interface LockListOptions {
  /** Part of a key, method, server or trace id. */
  readonly search?: string;
  /**
   * How many locks to list, 1000 at most. Those that calls wait for come first, the worst at the top.
   *
   * @defaultValue 100
   */
  readonly limit?: number;
  /**
   * The name of a strategy.
   *
   * @defaultValue all of them
   */
  readonly strategy?: string;
}

/** Locks that calls hold or wait for now. */
export interface LockList {
  readonly locks: readonly ListedLock[];
  /** How many were left out because of `limit`. */
  readonly more: number;
  /** Processes that answered. */
  readonly processes: number;
  /** Which locks are missing, and why: a sentence for people. */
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
  /** 'lost': whether it was released by force, and did not expire. */
  readonly isReleased?: boolean;
  /** The call that has lost the lock lately, or whose lock was released. `holders` came after it. */
  readonly lostBy?: Pick<ListedHolder, 'label' | 'method' | 'process' | 'trace'> & {
    /** Whether its method still runs, without the lock. */
    readonly isRunning: boolean;
  };
  /** 'stuck behind': the lock that its holder waits for. */
  readonly behind?: string;
  readonly holders: readonly ListedHolder[];
  /** How many calls wait. */
  readonly waiting: number;
  /** Whether more calls may wait, because their process has not reported them. */
  readonly isUndercounted?: boolean;
  /**
   * Set if slow calls keep the connections of their process, and a call of this lock is one of them. `holders` counts the slow calls, and
   * `calls` the others that wait or fail for that reason. With 0 `calls`, all connections are kept, but no call has needed one yet.
   */
  readonly starves?: {
    readonly holders: number;
    readonly calls: number;
    /** That process, if its call waits for this lock. Otherwise it is the holder's process. */
    readonly waitingOn?: ListedProcess;
  };
  /** In the order of the queue, at most 100. */
  readonly waiters: readonly ListedWaiter[];
  /** Locks per second, lately. 0 while its queue stands still. */
  readonly rate: number;
  /** The 99th percentile of how long locks of its template are held. */
  readonly usualHold?: number;
}

type Blocked = Pick<ListedLock, 'key' | 'strategy' | 'behind'>;

/** Whether the holder of a lock waits for the other lock. */
export function isBehind({ behind, strategy }: Blocked, other: Blocked): boolean {
  return behind === other.key && strategy === other.strategy;
}

/** How many calls wait for a lock, or for another lock whose holder waits for it. */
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

/** Durations are milliseconds, by the clock of the process that reports them. */
export interface ListedHolder extends Pick<LockHolder, 'limit' | 'shared'> {
  /** The method: `CatalogImport.run`. Absent where its process doesn't answer. */
  readonly label?: string;
  /** The method with `@Leader`, whose `label` is `LockService.lead`. */
  readonly method?: string;
  readonly process: ListedProcess;
  /** With OpenTelemetry. */
  readonly trace?: string;
  /** For how long it has held the lock. Absent where neither its process nor the store says so. */
  readonly held?: number;
  /** Milliseconds until the lock expires unless it is renewed, where the store knows them. */
  readonly remaining?: number;
  readonly token?: number;
}

export interface ListedWaiter extends Pick<LockHolder, 'limit' | 'shared'> {
  readonly label?: string;
  /** The method with `@Leader`, whose `label` is `LockService.lead`. */
  readonly method?: string;
  readonly process: ListedProcess;
  readonly waited: number;
  readonly trace?: string;
  /** Locks that it holds meanwhile, and how many calls wait for them. */
  readonly holds: readonly { readonly key: string; readonly waiting: number }[];
}

export interface ListedProcess {
  readonly host: string;
  /** 0 where the store doesn't name the process. */
  readonly pid: number;
  /** For people, where its host may have other processes: `vm (4711)`. */
  readonly name?: string;
  /** False for a process that the store lists as holder or waiter, and that doesn't answer. */
  readonly answers: boolean;
  /** False where processes can't ask each other. Then only the store tells of it, and `answers` is true. */
  readonly isAsked?: boolean;
}
