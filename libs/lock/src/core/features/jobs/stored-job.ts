/**
 * The status record that the store keeps for a scheduled job with `oncePerTick`: its latest runs, and when it is due next. Servers update
 * the record by reporting events, such as the start of a run.
 *
 *     nest/schedules/ticks/job-recorder.ts   makes the events of one job in one process
 *       record-writer.ts                     sends them in the background, until the store has them
 *         job-records.ts                     reads and replaces the JSON in a `JobStore`, also for `LockService.jobs()`
 *           job-record-reducer.ts            what a record becomes after an event
 *           job-status.ts                    what a record means
 *
 * - The store has one JSON text per lock key, with one record per job. So an hourly and a daily job can share a key.
 * - A job's record is found by the schedule, or else by the method's name. So the job keeps its record when one of the two changes.
 * - Events may come late, twice and in any order. So runs are sorted by their scheduled times, and the field `due` only moves forward.
 * - `due` moves past a scheduled time only once that time was served. Starting a server doesn't move it, so a missed run stays visible.
 * - A run shows that it is alive by writing again within its `ttl`. Its lock is no proof, because `holdAtLeast` outlives a crash.
 * - The record never decides which server runs the job. A lock for each scheduled time does that.
 *
 * This file, `job-record-reducer.ts` and `job-status.ts` have only pure functions.
 * Times are milliseconds since 1970, by the clock of the server that wrote them.
 */
import type { JobRun } from '../../../contracts/job-record.js';
import type { Due } from './tick.js';

export interface StoredRun extends Pick<JobRun, 'server' | 'outcome' | 'error'> {
  readonly id: string;
  readonly tick: number;
  readonly startedAt: number;
  readonly endedAt?: number;
  /**
   * The scheduled time that follows this run, as known when the run was last saved. Null if the schedule has no further time. Absent if a
   * test has started the run with `fireTick`.
   */
  readonly next?: Due | null;
  /** An active run saves itself regularly to show that it is alive. After this time, by the store's clock, it is shown as interrupted. */
  readonly aliveUntil?: number;
  /**
   * The job is reported as overdue if this run is still going at this time. Absent if the job has `holdAtMost`, or has no next scheduled
   * time. It may also be missing from a record that is read from the store.
   */
  readonly overdueAt?: number;
}

/** What identifies a job among the jobs with the same key. */
export interface JobName {
  readonly label: string;
  readonly strategy: string;
  readonly schedule: string;
}

export interface StoredJob extends JobName {
  /** Since when the job has had this schedule. */
  readonly since: number;
  /**
   * The job's first scheduled time that has not run yet, or null if there is none. This field ignores runs that are still active, so read
   * it through {@link dueOf}, which includes them.
   */
  readonly due: Due | null;
  /** Scheduled times up to this one are never run late by the option `catchUp`. */
  readonly usedUntil: number;
  /** The newest run that has ended, and the active runs, in the order of their scheduled times. */
  readonly runs: readonly StoredRun[];
  readonly lastSuccess?: StoredRun;
  readonly stoppedAt?: number;
  /** Whether the job counts as stopped because a process has started with the job disabled. */
  readonly isDisabled?: boolean;
  /**
   * True if the job is disabled on some servers and runs on others, for example on workers but not on web servers. Normally a server that
   * starts with the job disabled marks the job as stopped. With this flag, it doesn't.
   */
  readonly isMixed?: boolean;
  /** By how many milliseconds the store's clock was ahead of the clock of the last server that wrote this record. */
  readonly skew: number;
  readonly keepUntil: number;
}

/** The current time, by the clock of this process and by the clock of the store. */
export interface Clocks {
  readonly own: number;
  readonly store: number;
}

export function isAlive({ outcome, aliveUntil = 0 }: StoredRun, now: Clocks): boolean {
  return outcome === 'running' && aliveUntil > now.store;
}

/** The later of two scheduled times. Null means that the schedule has ended, so it is later than every time. */
export function laterOf(one: Due | null, other: Due | null | undefined): Due | null {
  if (other === undefined) return one;
  return one === null || other === null ? null : other.at > one.at ? other : one;
}

/** The first scheduled time of a job that has not run yet. Null if the schedule has no further time. */
export function dueOf({ due, runs }: Pick<StoredJob, 'due' | 'runs'>): Due | null {
  return runs.reduce((latest, { next }) => laterOf(latest, next), due);
}

/** Whether a value from the store is a record. Fields that a later release has added don't matter. */
export function isStoredJob(value: unknown): value is StoredJob {
  const job = Object(value) as StoredJob;
  return (
    [job.label, job.strategy, job.schedule].every((text) => typeof text === 'string') &&
    [job.since, job.usedUntil, job.skew, job.keepUntil, job.stoppedAt ?? 0].every(isTime) &&
    isDue(job.due) &&
    Array.isArray(job.runs) &&
    job.runs.every(isRun) &&
    (job.lastSuccess === undefined || isRun(job.lastSuccess))
  );
}

function isRun(value: unknown): boolean {
  const run = Object(value) as StoredRun;
  return (
    [run.id, run.outcome, run.server?.host].every((text) => typeof text === 'string') &&
    [run.tick, run.startedAt, run.endedAt ?? 0].every(isTime) &&
    (run.error === undefined || typeof run.error?.class === 'string') &&
    isDue(run.next ?? null)
  );
}

function isDue(due: Due | null): boolean {
  return due === null || [due?.at, due?.tick?.at, due?.tick?.until].every(isTime);
}

function isTime(time: unknown): boolean {
  return typeof time === 'number' && !Number.isNaN(new Date(time).getTime());
}
