/*
 * The JSON that the server sends to the dashboard. All times are ages, in milliseconds before the response, so that the clocks of two
 * machines are never compared. 0 is now, and 900_000 is fifteen minutes ago, where the history ends.
 */

import type { JobOutcome, JobStatus } from '../../../contracts/job-record.js';
import type { ListedHolder, ListedLock, ListedWaiter } from '../../../contracts/lock-list.js';

/** A period of time. `from` and `to` say how many milliseconds ago it started and ended. A period that still goes on has `to: 0`. */
export interface Span {
  readonly from: number;
  readonly to: number;
}

/** The data of the dashboard's main page, which shows all locks and jobs. */
export interface Overview {
  /** The name of the application. */
  readonly name: string;
  /** How many milliseconds of call history the servers have. */
  readonly age?: number;
  readonly store: StoreState;
  /** How many processes have responded. */
  readonly processes: number;
  /** A sentence for the page's footer that says which locks are missing, and why. */
  readonly limitation?: string;
  /** Whether a stuck lock may have been missed. `limitation` says why. */
  readonly isPartial?: boolean;
  /**
   * Absent if this server sees all locks of other servers. If the application has several strategies, this
   * describes the strategy that sees the least.
   */
  readonly coverage?: Coverage;
  /** The name of a store that doesn't respond. */
  readonly outage?: string;
  /** Calls of the last minute that got a `LockUnavailableError`. */
  readonly recentFailures?: number;
  /** For how many milliseconds the longest-waiting call has been waiting. */
  readonly longestWait: number;
  /** The key for which that call waits. Absent if the call's process runs a release of the library that doesn't report the key. */
  readonly longestWaitKey?: string;
  /** The locks that are in trouble, the worst first, and at most 20. */
  readonly troubled: readonly LockRow[];
  /** How many more locks are in trouble. */
  readonly moreTroubled: number;
  /**
   * Locks that are held now and are not in trouble, at most 20. If the servers can query each other, a lock is listed only once it has been
   * held for over 30 seconds, the oldest first.
   */
  readonly held?: readonly LockRow[];
  readonly moreHeld?: number;
  /** If present, `held` lists only locks that have been held for longer than this. */
  readonly heldOver?: number;
  /** A row for each key template, in alphabetical order. */
  readonly templates: readonly TemplateRow[];
  readonly moreTemplates: number;
  readonly jobs: readonly JobRow[];
  /** The locks that match the search, at most 20. Absent without a search. */
  readonly found?: readonly LockRow[];
  readonly moreFound?: number;
  /** The `template` of each row in `templates` and `jobs` that matches the search. */
  readonly foundRows?: readonly string[];
}

/**
 * How much a server can see of other servers' locks, if its strategy has no way to query those servers.
 * - `slow locks`: it sees the locks that they hold or wait for during several seconds. It sees no short waits and no history.
 * - `this server`: it sees only the locks that its own calls use.
 */
export type Coverage = 'slow locks' | 'this server';

export interface StoreState {
  /** The name of the lock store, such as "Redis", "PostgreSQL" or "memory". */
  readonly name: string;
  readonly isAvailable: boolean;
  /** How many milliseconds the store took to respond. */
  readonly latency?: number;
  /** How many calls have failed since the store last responded. `failingFor` says how many milliseconds ago the first of them failed. */
  readonly failures: number;
  readonly failingFor?: number;
}

/** One lock with its activity of the last 15 minutes, which the dashboard draws as a row (a "lane") on its timeline. */
export interface LockRow extends Omit<ListedLock, 'waiters'> {
  /** The waiters grouped by method, the longest wait first. */
  readonly waiters: readonly WaiterGroup[];
  /**
   * The past and current periods in which the lock was held, the oldest first. Empty if there are too many to draw, and the dashboard then
   * draws `activity`.
   */
  readonly holds: readonly Hold[];
  readonly activity: Activity;
  /**
   * True if the store shows that the lock is held, but the holder's server has sent no details, such as the method's name. That happens
   * only if the servers can't query each other, as with `sqlLock()`.
   */
  readonly isUnreported?: boolean;
  /** True if no process has reported a holder, and the store has not confirmed that the lock is free. */
  readonly isUnchecked?: boolean;
  /**
   * A call that its process reports as the holder, although the store says that the lock is free. Either the call has just ended, or it
   * still runs and has not yet learned that its lock was released by force, or has expired.
   */
  readonly formerHolder?: Pick<ListedHolder, 'label' | 'method' | 'process'>;
  readonly holdTime?: HoldTime;
  /** How many calls found the lock busy, and failed or were skipped. */
  readonly turnedAway: number;
}

/**
 * For how many milliseconds a lock was held before.
 * - `usual`: the median of this key's calls.
 * - `last`: the time of this key's last call, because the key has too few calls for a median.
 * - `similar keys`: the median of the key's template, such as `stock:<id>`, because the history has no call for this key.
 */
export interface HoldTime {
  readonly kind: 'usual' | 'last' | 'similar keys';
  readonly time: number;
}

export interface WaiterGroup {
  /** The method. Absent for the calls whose method no process has reported. */
  readonly label?: string;
  readonly count: number;
  /** For how long each call of the group has waited, the longest first, at most 32. */
  readonly waits: readonly number[];
  /** How many milliseconds ago calls of this method found the lock busy and gave up, for at most 32 calls. */
  readonly turnedAway: readonly number[];
  readonly turnedAwayCount: number;
}

export interface Hold extends Span {
  readonly host: string;
  /** The name of the holder's process, if its host may run several processes: `vm (4711)`. */
  readonly server?: string;
  readonly label: string;
  /** How a job's run has ended. Absent while the job runs, and if its process reports no outcome. */
  readonly outcome?: Exclude<JobOutcome, 'running'>;
  /** The class and code of the error that a job's run threw, if its process reports them. */
  readonly error?: string;
}

/** How much a lock was used in the last fifteen minutes, in 90 steps of ten seconds, the oldest first. */
export interface Activity {
  /** How many locks were taken in each step. */
  readonly taken: readonly number[];
  /** How many calls were waiting at the same time in each step, on average and rounded up. */
  readonly waited: readonly number[];
}

/** One row of the overview that sums up all untroubled locks of a key template. */
export interface TemplateRow {
  readonly strategy: string;
  readonly template: string;
  readonly limit?: number;
  /**
   * How many calls now hold a key of this key template. For a lock with the option `limit`, the dashboard shows this as "2 of 5", which is
   * accurate if the template has a single key.
   */
  readonly holding: number;
  readonly waiting: number;
  readonly rate: number;
  readonly activity: Activity;
  /** The 99th percentile of the waiting times. Undefined until a call has got one of these locks. */
  readonly wait?: number;
  /**
   * The 99th percentile of how long these locks were held, in milliseconds. Undefined until one of them has been released. For a leader
   * election (`LockService.lead`), this is instead for how long the current leader has been in charge.
   */
  readonly held?: number;
  readonly turnedAway: number;
  /** For a leader's lock: the server that is the leader now. */
  readonly leader?: string;
}

/** The dashboard's row for one job. A job is an `@ExclusiveJob`, or any locked method that skips its work if the lock is busy. */
export interface JobRow {
  readonly strategy: string;
  /** The job's key template. For a job that has a `schedule`, this is the key itself. */
  readonly template: string;
  /**
   * The job's method, and its schedule as readable text. Both are set only for a scheduled `@ExclusiveJob` without `oncePerTick: false`.
   */
  readonly label?: string;
  readonly schedule?: string;
  /** The job's runs of the last 15 minutes. Empty if there are too many runs to draw, and the dashboard then draws `activity`. */
  readonly runs: readonly Hold[];
  /**
   * How many milliseconds ago this process skipped the job because another process ran it, the oldest first. Only set if processes can't
   * query each other.
   */
  readonly elsewhere?: readonly number[];
  readonly activity: Activity;
  /**
   * The job's last run, from its status record in the store. Without a record, it is the last run that a running process remembers. Absent
   * if there was none.
   */
  readonly last?: Hold;
  readonly lastSuccess?: Hold;
  /** For each run that failed or was interrupted, how many milliseconds ago it ended. */
  readonly failures?: readonly number[];
  readonly trouble?: JobTrouble;
  /**
   * The run that put the job in trouble, because it failed or was interrupted. This can differ from `last` if a newer run is in progress.
   */
  readonly failedRun?: Hold;
  /** Present if the store has a record of the job. */
  readonly record?: {
    /**
     * Milliseconds until the job's next scheduled run. Negative if that run is due but has not begun, and absent if no further run is
     * scheduled.
     */
    readonly dueIn?: number;
    readonly isStopped: boolean;
  };
}

export type JobTrouble = Exclude<JobStatus, 'fine'>;

/** The data of the dashboard's page for a single lock. */
export interface LockDetails {
  readonly name: string;
  readonly age?: number;
  readonly store: StoreState;
  readonly limitation?: string;
  readonly coverage?: Coverage;
  readonly lane: LockRow;
  /**
   * True if it is unknown whether the lock is free: no holder was reported, but the store can't be asked whether another server holds the
   * lock.
   */
  readonly mayBeHeld?: boolean;
  /** The jobs that take this lock. */
  readonly jobs?: readonly JobRow[];
  /** The waiters in the order of the queue, at most 100. */
  readonly queue: readonly ListedWaiter[];
  readonly moreQueued: number;
  /** Other keys of the same key template, for comparison. */
  readonly siblings: readonly Sibling[];
  /** Whether the dashboard may release the lock. */
  readonly mayRelease: boolean;
  /**
   * How an operator can release the lock outside the dashboard: with the CLI (`command`), or only from code, with
   * `LockService.forceRelease()`. Absent if the strategy can't release locks by force.
   */
  readonly releasedBy?: 'command' | 'forceRelease';
}

/**
 * The response in place of {@link LockDetails} if the lock is free, and the history has no call for it. A status such as 404 couldn't say
 * that, because a proxy may send the same status while the application is down.
 */
export interface UnusedLock {
  readonly isUnused: true;
}

export interface Sibling {
  readonly key: string;
  readonly holds: readonly Hold[];
  readonly holdTime?: HoldTime;
}

/**
 * The result of releasing a lock from the dashboard.
 * - `changed`: another call has got the lock meanwhile, and keeps it.
 * - `unknown`: the store names a holder without a fencing token, for example because the holder's process has not reported it yet.
 * - `unavailable`: the store did not respond, so the lock may or may not have been released.
 */
export type ReleaseOutcome = 'released' | 'changed' | 'unknown' | 'free' | 'unavailable';
