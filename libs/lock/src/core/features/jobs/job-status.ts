/** What the record of a job means at a given time. `stored-job.ts` has the rules. */
import type { JobRecord, JobRun, JobStatus } from '../../../contracts/job-record.js';
import { dueOf, isAlive, type Clocks, type StoredJob, type StoredRun } from './stored-job.js';
import { MAX_CLOCK_ERROR_MS, type Due } from './tick.js';

/** For how long a tick may wait for its run. A claim is tried again for that long. */
export const OVERDUE_AFTER_MS = 60_000;

/** From when on a tick without a run is overdue. */
export function overdueAt(due: Due): number {
  return (due.isSlot ? due.tick.until : due.at) + OVERDUE_AFTER_MS;
}

/** {@link dueOf}, unless the job was stopped before that tick. */
function awaitedTick(job: StoredJob): Due | null {
  const due = dueOf(job);
  return due !== null && due.at <= (job.stoppedAt ?? Infinity) ? due : null;
}

/**
 * The present by the clock of the job's servers. It goes by the store's clock, so the reader's may be wrong. If the reader's is
 * further ahead than clocks may differ, the store's has fallen behind.
 */
function timeOf({ skew }: StoredJob, now: Clocks): number {
  return Math.max(now.store - skew, now.own - MAX_CLOCK_ERROR_MS);
}

/** Milliseconds until the record goes away. */
export function lifeLeft(job: StoredJob, now: Clocks): number {
  return job.keepUntil - timeOf(job, now);
}

function isOverdue(job: StoredJob, now: Clocks): boolean {
  const due = awaitedTick(job);
  const living = job.runs.filter((run) => isAlive(run, now));
  if (living.length > 0) return living.some((run) => timeOf(job, now) > (run.overdueAt ?? Infinity));
  return due !== null && timeOf(job, now) > overdueAt(due);
}

/** Whether the record allows a late run of a tick at all. The window and the claim decide the rest. */
export function isMissed(job: StoredJob, { tick, at }: Due): boolean {
  const due = awaitedTick(job);
  return due !== null && due.at <= at && job.stoppedAt === undefined && tick.at > job.usedUntil;
}

/** The record as users see it. */
export function recordOf(key: string, job: StoredJob, now: Clocks): JobRecord {
  const { label, strategy, schedule, runs, lastSuccess } = job;
  const newest = runs.at(-1);
  // Of several living runs, the oldest has the key. A later run whose server has died was only waiting for that key.
  const last = (newest?.outcome === 'running' && runs.find((run) => isAlive(run, now))) || newest;
  const lastRun = last && runOf(last, now);
  const before = last && runs.slice(0, runs.indexOf(last)).findLast((run) => !isAlive(run, now));
  const due = awaitedTick(job);
  return {
    key,
    label,
    strategy,
    schedule,
    ...verdictOf(lastRun, before && runOf(before, now), isOverdue(job, now)),
    lastRun,
    lastSuccess: lastSuccess && runOf(lastSuccess, now),
    nextDueAt: due === null ? undefined : new Date(due.at),
    isStopped: job.stoppedAt !== undefined,
  };
}

/** A run that has only begun doesn't end the trouble. Otherwise a job that always fails would be fine for most of the time. */
function verdictOf(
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
