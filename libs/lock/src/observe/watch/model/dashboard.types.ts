/*
 * What the server sends to the live page. Times are ages: milliseconds before the answer, so that no two clocks are
 * compared. 0 is now. 900_000 is fifteen minutes ago, where the history ends.
 */

import type { JobOutcome, JobStatus } from '../../../contracts/job-record.js';
import type { ListedLock, ListedWaiter } from '../../../contracts/lock-list.js';

/** A stretch of time, from its older to its newer end. A hold that goes on ends at 0. */
export interface Span {
  readonly from: number;
  readonly to: number;
}

/** The overview. */
export interface Overview {
  /** The name of the application, or of all that share the store. */
  readonly name: string;
  /** How far the history goes back. */
  readonly age?: number;
  readonly store: StoreState;
  /** Processes that answered. */
  readonly processes: number;
  /** Which locks are missing, and why: a sentence for the page's foot. */
  readonly limitation?: string;
  /** Whether a stuck lock may have been missed. `limitation` says why. */
  readonly isPartial?: boolean;
  /** The least that a strategy shows of other servers. Absent if all can ask each other. */
  readonly coverage?: Coverage;
  /** The name of a store that doesn't answer. */
  readonly outage?: string;
  /** Calls of the last minute that got a `LockUnavailableError`. */
  readonly recentFailures?: number;
  /** The longest wait of all waiters. */
  readonly longestWait: number;
  /** The worst first, at most 20. */
  readonly troubled: readonly LockLane[];
  /** How many more are in trouble. */
  readonly moreTroubled: number;
  /** Other locks that are held now, at most 20. Where processes can ask each other, only the oldest of the long holds. */
  readonly held?: readonly LockLane[];
  readonly moreHeld?: number;
  /** Present if `held` has only locks that are held for longer than this. */
  readonly heldOver?: number;
  /** A row for each key template, in alphabetical order. */
  readonly templates: readonly TemplateRow[];
  readonly moreTemplates: number;
  readonly jobs: readonly JobRow[];
  /** Locks that match the search, at most 20; absent without one. */
  readonly found?: readonly LockLane[];
  readonly moreFound?: number;
  /** The `template` of each of `templates` and `jobs` that matches the search. */
  readonly foundRows?: readonly string[];
}

/**
 * What a server knows of other servers that it can't ask.
 * - `slow locks`: those that are held or awaited for seconds, but no short wait and no history.
 * - `this server`: only the locks that its own calls use.
 */
export type Coverage = 'slow locks' | 'this server';

export interface StoreState {
  /** "Redis", "PostgreSQL", "memory". */
  readonly name: string;
  readonly isAvailable: boolean;
  /** Milliseconds that it took to answer. */
  readonly latency?: number;
  /** Calls that failed since it was last seen to answer, and the age of the first such failure. */
  readonly failures: number;
  readonly failingFor?: number;
}

/** One lock, with what it did in the last 15 minutes. */
export interface LockLane extends Omit<ListedLock, 'waiters'> {
  /** Waiters by method, the longest wait first. */
  readonly waiters: readonly WaiterGroup[];
  /** Earlier holds, the oldest first, and those of now. Empty when there are too many for a picture: see `activity`. */
  readonly holds: readonly Hold[];
  readonly activity: Activity;
  /** Whether only the store tells of its holder, where processes can't ask each other. */
  readonly isUnreported?: boolean;
  /** Calls that were busy, or skipped. */
  readonly turnedAway: number;
}

export interface WaiterGroup {
  readonly label?: string;
  readonly count: number;
  /** For how long each of them has waited, the longest first, at most 32. */
  readonly waits: readonly number[];
  /** When calls of this method were turned away, at most 32. */
  readonly turnedAway: readonly number[];
  readonly turnedAwayCount: number;
}

export interface Hold extends Span {
  readonly host: string;
  /** The name of its process, where the host may have others: `vm (4711)`. */
  readonly server?: string;
  readonly label: string;
  /** Of the run of a job. Absent while it runs, and where its process tells none. */
  readonly outcome?: Exclude<JobOutcome, 'running'>;
  /** The class and code of what the run threw, where its process tells them. */
  readonly error?: string;
}

/** Fifteen minutes in 90 steps of ten seconds, the oldest first. */
export interface Activity {
  /** Locks taken. */
  readonly taken: readonly number[];
  /** Calls that waited at one time: on average, rounded up. */
  readonly waited: readonly number[];
}

/** All locks of one template that are as usual. */
export interface TemplateRow {
  readonly strategy: string;
  readonly template: string;
  readonly limit?: number;
  /** With a limit: how many hold it, where the template has one key. */
  readonly holding: number;
  readonly waiting: number;
  readonly rate: number;
  readonly activity: Activity;
  /** The 99th percentiles. */
  readonly wait: number;
  /** Undefined until a hold has ended. */
  readonly held?: number;
  readonly turnedAway: number;
  /** The server that leads. */
  readonly leader?: string;
}

/** A job: `@ExclusiveJob`, or a method that skips when it is busy. */
export interface JobRow {
  readonly strategy: string;
  /** With `oncePerTick`, its key. */
  readonly template: string;
  /** With `oncePerTick`: its method, and its schedule for people. */
  readonly label?: string;
  readonly schedule?: string;
  /** Empty when there are too many for a picture: see `activity`. */
  readonly runs: readonly Hold[];
  /** Where processes can't ask each other: when this one skipped it because another one had it, the oldest first. */
  readonly elsewhere?: readonly number[];
  readonly activity: Activity;
  /** The last run of its record, or else since the processes started; absent when there was none. */
  readonly last?: Hold;
  readonly lastSuccess?: Hold;
  /** When runs failed or were interrupted. */
  readonly failures?: readonly number[];
  readonly trouble?: JobTrouble;
  /** The run that has failed or was interrupted, if that is its trouble. `last` may be a later one that still runs. */
  readonly failedRun?: Hold;
  /** Present if the store has a record of it. */
  readonly record?: {
    /** Milliseconds until its next tick. Negative while that waits for its run, and absent if there is none. */
    readonly dueIn?: number;
    readonly isStopped: boolean;
  };
}

export type JobTrouble = Exclude<JobStatus, 'fine'>;

/** One lock, opened. */
export interface LockPicture {
  readonly name: string;
  readonly age?: number;
  readonly store: StoreState;
  readonly limitation?: string;
  readonly coverage?: Coverage;
  readonly lane: LockLane;
  /** Whether another server may hold it, although `lane` has no holder, because the store can't be asked. */
  readonly mayBeHeld?: boolean;
  /** The jobs that take this lock. */
  readonly jobs?: readonly JobRow[];
  /** In the order of the queue, at most 100. */
  readonly queue: readonly ListedWaiter[];
  readonly moreQueued: number;
  /** Other keys of the template. */
  readonly siblings: readonly Sibling[];
  /** Whether this page may release it. */
  readonly mayRelease: boolean;
  /** What else can release its holder. */
  readonly releasedBy?: 'command' | 'forceRelease';
}

export interface Sibling {
  readonly key: string;
  readonly holds: readonly Hold[];
  /** The longest of them. */
  readonly usualHold: number;
}

/**
 * How a release from the page ended.
 * - `changed`: another call holds the lock by now, and keeps it.
 * - `unknown`: the store names a holder without a token, as when its process has not reported it yet.
 * - `unavailable`: the store did not answer, so the lock may have been released or not.
 */
export type ReleaseOutcome = 'released' | 'changed' | 'unknown' | 'free' | 'unavailable';
