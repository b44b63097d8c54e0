/** Pure functions that compute a job's new record from its old record and one event. `stored-job.ts` has the rules. */
import { overdueAt } from './job-status.js';
import {
  dueOf,
  isAlive,
  laterOf,
  type Clocks,
  type JobName,
  type StoredJob,
  type StoredRun,
} from './stored-job.js';
import type { Due } from './tick.js';

/** A job's record is deleted this long after the last scheduled time that any server had planned for the job. */
const KEEP_MS = 30 * 24 * 3_600_000;

/**
 * During a rolling deployment, old servers may still run a job for this long after a new server has changed its schedule or disabled it.
 */
const ROLLOUT_MS = 600_000;

/** The maximum number of active runs in a record: the run that holds the key, and the runs that wait for it. */
const MAX_ACTIVE_RUNS = 4;

/**
 * What a process reports about a job. A tick is one scheduled time, and a process claims a tick so that no other process runs it.
 * - `scheduled`: the process fires the job from now on.
 * - `stopped`: the process no longer fires the job.
 * - `disabled`: the process has started with the job disabled.
 * - `run`: the state of the run for a tick that the process has claimed.
 * - `skipped`: the claimed tick did not run, because the job's key was held.
 * - `claimed elsewhere`: some process has claimed a tick, and recorded no run. The tick stays due, because that process may have died.
 */
export type JobEventPayload =
  | { readonly kind: 'scheduled' | 'stopped' | 'disabled' }
  | { readonly kind: 'run'; readonly run: StoredRun; readonly ttl: number }
  | { readonly kind: 'skipped'; readonly run: StoredRun }
  | { readonly kind: 'claimed elsewhere'; readonly tick: number };

export type JobEvent = JobEventPayload & {
  readonly job: JobName;
  /**
   * The schedules of the other jobs in this process that use the same lock key. A record is found by its schedule, or else by the method's
   * name. The search by name skips these schedules, because their records belong to other jobs.
   */
  readonly siblings: readonly string[];
  readonly at: number;
  /** The job's next scheduled time, as the process that reports this event has planned it. Null if there is none. */
  readonly next: Due | null;
};

/** Applies an event to the records of all jobs with one key, and returns the new records. */
export function afterEvent(jobs: readonly StoredJob[], event: JobEvent, now: Clocks): readonly StoredJob[] {
  const { job, siblings, next } = event;
  const found =
    jobs.find(({ schedule }) => schedule === job.schedule) ??
    jobs.find(({ label, schedule }) => label === job.label && !siblings.includes(schedule));
  // Creates the job's status record if there is none. The record may be missing because the store has lost its data, so earlier runs may
  // well have happened. The option `catchUp`, which runs missed jobs late, must not repeat them. It ignores scheduled times up to
  // `usedUntil`, so that is set to now, and not to the earlier `event.at`.
  const old = found ?? {
    ...job,
    since: event.at,
    due: next,
    usedUntil: now.own,
    runs: [],
    skew: 0,
    keepUntil: 0,
  };
  const changed = {
    ...changedBy(event, old, now),
    skew: now.store - now.own,
    keepUntil: Math.max(old.keepUntil, Math.max(now.own, next?.at ?? 0) + KEEP_MS),
  };
  return found === undefined ? [...jobs, changed] : jobs.map((each) => (each === found ? changed : each));
}

function changedBy(event: JobEvent, job: StoredJob, now: Clocks): StoredJob {
  switch (event.kind) {
    case 'scheduled':
      return resumed(rescheduled(job, event), event);
    case 'stopped':
      return { ...job, stoppedAt: job.stoppedAt ?? event.at };
    case 'disabled':
      return job.isMixed ? job : { ...job, stoppedAt: job.stoppedAt ?? event.at, isDisabled: true };
    case 'claimed elsewhere':
      if (job.schedule !== event.job.schedule) return job;
      return { ...job, usedUntil: Math.max(job.usedUntil, event.tick) };
    case 'run':
    case 'skipped': {
      const { run } = event;
      const fired = run.next === undefined ? job : afterFiring(job, event, run);
      const own = fired.schedule === event.job.schedule ? run : { ...run, next: undefined };
      if (event.kind === 'skipped') return withoutRun(fired, own, now);
      return withRun(
        fired,
        run.outcome === 'running' ? { ...own, aliveUntil: now.store + event.ttl } : own,
        now,
      );
    }
  }
}

/**
 * Updates a job's record if the job's schedule has changed. If a run of the old schedule is overdue, the job stays overdue. But the option
 * `catchUp` never runs a scheduled time from before the change.
 */
function rescheduled(job: StoredJob, { job: name, at, next }: JobEvent): StoredJob {
  if (job.schedule === name.schedule) return { ...job, ...name };
  const due = dueOf(job);
  return {
    ...job,
    ...name,
    since: at,
    due: due !== null && overdueAt(due) < at ? due : next,
    usedUntil: at,
    runs: job.runs.map((run) => ({ ...run, next: undefined })),
  };
}

/**
 * Updates the record of a job that was stopped and is now scheduled again. Runs that fell due during the stop don't count as missed. A run
 * that was missed before the stop stays overdue, and the option `catchUp` can still run it until the next scheduled time.
 */
function resumed(job: StoredJob, { at, next }: JobEvent): StoredJob {
  const { stoppedAt } = job;
  if (stoppedAt === undefined) return job;
  const due = dueOf(job);
  const isExcused = due !== null && due.at > stoppedAt;
  const hasPassedTicks = due !== null && (isExcused ? due.at : due.tick.until) <= at;
  return {
    ...job,
    stoppedAt: undefined,
    isDisabled: undefined,
    due: isExcused ? laterOf(due, next) : job.due,
    usedUntil: hasPassedTicks ? Math.max(job.usedUntil, at) : job.usedUntil,
  };
}

/**
 * Updates a job's record when a server has started a scheduled run. Such a run proves that the job is active, even if the record says that
 * it is stopped. It also shows which schedule is in use.
 */
function afterFiring(old: StoredJob, event: JobEvent, { tick, startedAt }: StoredRun): StoredJob {
  const job = startedAt > old.since + ROLLOUT_MS ? rescheduled(old, event) : old;
  if (job.schedule !== event.job.schedule) return job;
  const used = { ...job, usedUntil: Math.max(job.usedUntil, tick) };
  const { stoppedAt, isDisabled, isMixed } = job;
  if (stoppedAt === undefined || startedAt <= stoppedAt + (isDisabled ? ROLLOUT_MS : 0)) return used;
  return { ...used, stoppedAt: undefined, isDisabled: undefined, isMixed: isMixed || isDisabled };
}

function withRun(job: StoredJob, run: StoredRun, now: Clocks): StoredJob {
  const known = job.runs.find(({ id }) => id === run.id);
  if (known !== undefined && known.outcome !== 'running' && run.endedAt === undefined) return job;
  const all = (known ? job.runs.map((each) => (each === known ? run : each)) : [...job.runs, run]).sort(
    (one, other) => one.tick - other.tick,
  );
  const ended = all.findLast((each) => !isAlive(each, now));
  const active = all.filter((each) => isAlive(each, now)).slice(0, MAX_ACTIVE_RUNS);
  const isLastSuccess = run.outcome === 'succeeded' && run.tick >= (job.lastSuccess?.tick ?? -Infinity);
  return {
    ...job,
    // `due` is the job's first scheduled time that has not run yet. For each run that has ended, advance `due` to the scheduled time after
    // that run. Active runs are ignored, because such a run may still be waiting for the lock, and may yet be skipped.
    due: all.reduce((due, each) => (isAlive(each, now) ? due : laterOf(due, each.next)), job.due),
    runs: all.filter((each) => each === ended || active.includes(each)),
    lastSuccess: isLastSuccess ? { ...run, next: undefined } : job.lastSuccess,
  };
}

/**
 * Removes a run from the job's record, because the run was skipped for a busy lock. If another run of the same job held the lock, the skip
 * is normal, and the job is not overdue. Otherwise the skipped time stays in the record as not run.
 */
function withoutRun(job: StoredJob, run: StoredRun, now: Clocks): StoredJob {
  const runs = job.runs.filter(({ id }) => id !== run.id);
  const isServed = runs.some((other) => isAlive(other, now));
  return { ...job, runs, due: isServed ? laterOf(job.due, run.next) : job.due };
}
