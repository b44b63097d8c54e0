/**
 * Pure functions that compute a job's status, such as overdue or failed, from its record and the current time. `stored-job.ts` has the
 * rules.
 */
import type { JobRecord, JobRun, JobStatus } from '../../../contracts/job-record.js';
import { dueOf, isAlive, type Clocks, type StoredJob, type StoredRun } from './stored-job.js';
import { MAX_CLOCK_ERROR_MS, type Due } from './tick.js';

/**
 * A job is reported as overdue if no run has begun this long after a scheduled time. This is also how long a server keeps trying to reserve
 * that run, if its first try fails.
 */
export const OVERDUE_AFTER_MS = 60_000;

/** The time from which a job counts as overdue, if the given scheduled time has had no run. */
export function overdueAt(due: Due): number {
  return (due.isSlot ? due.tick.until : due.at) + OVERDUE_AFTER_MS;
}

/** The job's first scheduled time that has not run yet. Null if there is none, or if the job was stopped before that time. */
function awaitedTick(job: StoredJob): Due | null {
  const due = dueOf(job);
  return due !== null && due.at <= (job.stoppedAt ?? Infinity) ? due : null;
}

/**
 * Estimates what the clocks of the job's servers show now. The estimate is based on the store's clock, because this process's clock may be
 * wrong. If the estimate is more than `MAX_CLOCK_ERROR_MS` behind this process's clock, the store's clock is the wrong one, so the gap is
 * capped.
 */
function serverTimeOf({ skew }: StoredJob, now: Clocks): number {
  return Math.max(now.store - skew, now.own - MAX_CLOCK_ERROR_MS);
}

/** Milliseconds until the record expires. */
export function lifeLeft(job: StoredJob, now: Clocks): number {
  return job.keepUntil - serverTimeOf(job, now);
}

function isOverdue(job: StoredJob, now: Clocks): boolean {
  const due = awaitedTick(job);
  const active = job.runs.filter((run) => isAlive(run, now));
  if (active.length > 0) return active.some((run) => serverTimeOf(job, now) > (run.overdueAt ?? Infinity));
  return due !== null && serverTimeOf(job, now) > overdueAt(due);
}

/**
 * Whether the job's record shows that a scheduled time was missed, so that it may be run late. Whether it is run depends on the option
 * `catchUp`, and on getting the lock for that time.
 */
export function isMissed(job: StoredJob, { tick, at }: Due): boolean {
  const due = awaitedTick(job);
  return due !== null && due.at <= at && job.stoppedAt === undefined && tick.at > job.usedUntil;
}

/** Converts a stored record to the `JobRecord` that `LockService.jobs()` returns. */
export function recordOf(key: string, job: StoredJob, now: Clocks): JobRecord {
  const { label, strategy, schedule, runs, lastSuccess } = job;
  const newest = runs.at(-1);
  // Chooses the run to show as the job's last. If several runs are active, that is the oldest, because it holds the lock. The newer ones
  // only wait for the lock, so they are not shown as interrupted if their server dies.
  const last = (newest?.outcome === 'running' && runs.find((run) => isAlive(run, now))) || newest;
  const lastRun = last && runOf(last, now);
  const before = last && runs.slice(0, runs.indexOf(last)).findLast((run) => !isAlive(run, now));
  const due = awaitedTick(job);
  return {
    key,
    label,
    strategy,
    schedule,
    ...statusOf(lastRun, before && runOf(before, now), isOverdue(job, now)),
    lastRun,
    lastSuccess: lastSuccess && runOf(lastSuccess, now),
    nextDueAt: due === null ? undefined : new Date(due.at),
    isStopped: job.stoppedAt !== undefined,
  };
}

/**
 * The status of a job. While a run is in progress, the run before it still decides. Otherwise a job that always fails would look fine for
 * most of the time.
 */
function statusOf(
  last: JobRun | undefined,
  before: JobRun | undefined,
  isLate: boolean,
): { readonly status: JobStatus; readonly failedRun?: JobRun } {
  const run = last?.outcome === 'running' && !isLate ? before : last;
  if (run?.outcome === 'failed' || run?.outcome === 'interrupted')
    return { status: run.outcome, failedRun: run };
  return { status: isLate ? 'overdue' : 'fine' };
}

function runOf(run: StoredRun, now: Clocks): JobRun {
  const { tick, server, startedAt, endedAt, outcome, error } = run;
  return {
    tick: new Date(tick),
    server,
    startedAt: new Date(startedAt),
    ...(endedAt !== undefined && { endedAt: new Date(endedAt) }),
    outcome: outcome === 'running' && !isAlive(run, now) ? 'interrupted' : outcome,
    ...(error !== undefined && { error }),
  };
}
