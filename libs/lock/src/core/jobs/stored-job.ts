/**
 * The record of a job with `oncePerTick`: what it becomes after an event, and what it means. This file decides by values only.
 *
 *     nest/schedules/tick-job.ts   one job in one process: makes the events, and catches up
 *       watched-call.ts            tells how the locked call of a tick has ended
 *       record-writer.ts           sends the events in the background, until the store has them
 *     job-records.ts               reads and changes the texts of a `JobStore`, also for `LockService.jobs()`
 *
 * - **A key has one text**, with one entry per job. A job is known by its schedule, or else by its method. So it keeps its record
 *   when one of them changes, and an hourly and a daily job can share a key.
 * - **Events may come late, twice and in any order.** So runs are ordered by their ticks, and `due` only moves forward.
 * - **Only a tick that was served moves `due`.** A server that starts leaves it, so a missed tick stays visible.
 * - **A run shows that it is alive** by writing again within its `ttl`. Its lock can't tell, because `holdAtLeast` outlives a crash.
 * - **The record never grants a run.** The claim of the tick does that.
 *
 * Times are milliseconds since 1970, by the clock of the server that wrote them.
 */
import type { JobOutcome, JobRecord, JobRun, JobStatus } from '../../contracts/job-record.js';
import { MAX_CLOCK_ERROR_MS, type Due } from './tick.js';

/** For how long a tick may wait for its run. A claim is tried again for that long. */
const OVERDUE_AFTER_MS = 60_000;

/** For how long a record outlives the next tick of the last server that had its job. */
const KEEP_MS = 30 * 24 * 3_600_000;

/** For how long after a change of the schedule the servers of the old one are expected to end. */
const ROLL_OUT_MS = 600_000;

/** Maximum number of living runs in a record: the one that holds the key, and those that wait for it. */
const MAX_LIVING_RUNS = 4;

export interface StoredRun extends Pick<JobRun, 'server' | 'outcome' | 'error'> {
  readonly id: string;
  readonly tick: number;
  readonly startedAt: number;
  readonly endedAt?: number;
  /** The next tick after the run's last sign of life. Null if there is none, and absent for a tick of `fireTick`. */
  readonly next?: Due | null;
  /** While it is running: when it counts as interrupted, by the store's clock. */
  readonly aliveUntil?: number;
}

/** How a server knows a job. */
export interface JobName {
  readonly label: string;
  readonly strategy: string;
  readonly schedule: string;
}

export interface StoredJob extends JobName {
  /** Since when it has this schedule. */
  readonly since: number;
  /** The first tick that no run has served, apart from the `next` of its runs. Null if there is none. */
  readonly due: Due | null;
  /** No tick up to this time is caught up. */
  readonly usedUntil: number;
  /** The newest run that has ended, and the living ones, in the order of their ticks. */
  readonly runs: readonly StoredRun[];
  readonly lastSuccess?: StoredRun;
  readonly stoppedAt?: number;
  /** A process that is up, and has had the job disabled from its start. */
  readonly disabledOn?: string;
  /** Whether the job has run while another process had it disabled, as web servers may. Those then don't speak for the job. */
  readonly isMixed?: boolean;
  /** By how much the store's clock was ahead of the last writer's. */
  readonly skew: number;
  readonly keepUntil: number;
}

/**
 * What a process tells the record.
 * - `scheduled`: it fires the job from now on.
 * - `stopped`: it no longer does.
 * - `disabled`: it has started without firing the job. `left`: such a process ends.
 * - `run`: the state of a tick that it has claimed.
 * - `skipped`: that tick found the job's key held.
 * - `claimed elsewhere`: a process that writes no record has claimed a tick.
 */
export type JobFact =
  | { readonly kind: 'scheduled' | 'stopped' | 'disabled' | 'left' }
  | { readonly kind: 'run'; readonly run: StoredRun; readonly ttl: number }
  | { readonly kind: 'skipped'; readonly run: StoredRun }
  | { readonly kind: 'claimed elsewhere'; readonly tick: number };

export type JobEvent = JobFact & {
  readonly job: JobName;
  /** The schedules of the process's other jobs with this key. Their methods may have the same label. */
  readonly siblings: readonly string[];
  readonly process: string;
  readonly at: number;
  /** The process's next tick after `at`. */
  readonly next: Due | null;
};

/** The present, by the clocks of this process and of the store. */
export interface Clocks {
  readonly own: number;
  readonly store: number;
}

/** The jobs of a key after an event. */
export function afterEvent(jobs: readonly StoredJob[], event: JobEvent, now: Clocks): readonly StoredJob[] {
  const { job, siblings, next } = event;
  const found =
    jobs.find(({ schedule }) => schedule === job.schedule) ??
    jobs.find(({ label, schedule }) => label === job.label && !siblings.includes(schedule));
  if (found === undefined && event.kind === 'left') return jobs;
  // The time of the write, not of the event: the store may have lost a record and its claims in between.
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
  const disabledOn = job.disabledOn === event.process ? undefined : job.disabledOn;
  switch (event.kind) {
    case 'scheduled':
      return { ...resumed(rescheduled(job, event), event), disabledOn };
    case 'stopped':
      return { ...job, stoppedAt: job.stoppedAt ?? event.at };
    case 'disabled':
      return job.isMixed ? job : { ...job, stoppedAt: job.stoppedAt ?? event.at, disabledOn: event.process };
    case 'left':
      return { ...job, disabledOn };
    case 'claimed elsewhere':
      if (job.schedule !== event.job.schedule || job.usedUntil >= event.tick) return job;
      return { ...job, due: later(job.due, event.next), usedUntil: event.tick };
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

/** A tick of the old schedule that is overdue stays so. None of either schedule is caught up. */
function rescheduled(job: StoredJob, { job: name, at, next }: JobEvent): StoredJob {
  if (job.schedule === name.schedule) return { ...job, ...name };
  const due = dueOf(job);
  return {
    ...job,
    ...name,
    since: at,
    due: due !== null && due.at + OVERDUE_AFTER_MS < at ? due : next,
    usedUntil: at,
    runs: job.runs.map((run) => ({ ...run, next: undefined })),
  };
}

/** The ticks while it was stopped were not due. One that was missed before stays overdue, and can be caught up until the next. */
function resumed(job: StoredJob, { at, next }: JobEvent): StoredJob {
  const { stoppedAt } = job;
  if (stoppedAt === undefined) return job;
  const due = dueOf(job);
  const isExcused = due !== null && due.at > stoppedAt;
  const hasPassedTicks = due !== null && (isExcused ? due.at : due.tick.until) <= at;
  return {
    ...job,
    stoppedAt: undefined,
    due: isExcused ? later(due, next) : job.due,
    usedUntil: hasPassedTicks ? Math.max(job.usedUntil, at) : job.usedUntil,
  };
}

/** A run shows that a server still fires the job, and by which schedule. */
function afterFiring(old: StoredJob, event: JobEvent, { tick, startedAt }: StoredRun): StoredJob {
  const job = startedAt > old.since + ROLL_OUT_MS ? rescheduled(old, event) : old;
  if (job.schedule !== event.job.schedule) return job;
  const used = { ...job, usedUntil: Math.max(job.usedUntil, tick) };
  if (startedAt <= (job.stoppedAt ?? -Infinity)) return used;
  const isMixed = job.isMixed || job.disabledOn !== undefined || undefined;
  return { ...used, stoppedAt: undefined, disabledOn: undefined, isMixed };
}

function withRun(job: StoredJob, run: StoredRun, now: Clocks): StoredJob {
  const known = job.runs.find(({ id }) => id === run.id);
  if (known !== undefined && known.outcome !== 'running' && run.endedAt === undefined) return job;
  const all = (known ? job.runs.map((each) => (each === known ? run : each)) : [...job.runs, run]).sort(
    (one, other) => one.tick - other.tick,
  );
  const ended = all.findLast((each) => !isAlive(each, now));
  const living = all.filter((each) => isAlive(each, now)).slice(0, MAX_LIVING_RUNS);
  const isLastSuccess = run.outcome === 'succeeded' && run.tick >= (job.lastSuccess?.tick ?? -Infinity);
  return {
    ...job,
    // A living run may still be skipped.
    due: all.reduce((due, each) => (isAlive(each, now) ? due : later(due, each.next)), job.due),
    runs: all.filter((each) => each === ended || living.includes(each)),
    lastSuccess: isLastSuccess ? { ...run, next: undefined } : job.lastSuccess,
  };
}

/** The tick stays due, unless it was another run of the job that held the key. */
function withoutRun(job: StoredJob, run: StoredRun, now: Clocks): StoredJob {
  const runs = job.runs.filter(({ id }) => id !== run.id);
  const isServed = runs.some((other) => isAlive(other, now));
  return { ...job, runs, due: isServed ? later(job.due, run.next) : job.due };
}

function isAlive({ outcome, aliveUntil = 0 }: StoredRun, now: Clocks): boolean {
  return outcome === 'running' && aliveUntil > now.store;
}

/** Null is later than every tick. */
function later(one: Due | null, other: Due | null | undefined): Due | null {
  if (other === undefined) return one;
  return one === null || other === null ? null : other.at > one.at ? other : one;
}

/** The first tick that no run has served. Null if there is none. */
export function dueOf({ due, runs }: Pick<StoredJob, 'due' | 'runs'>): Due | null {
  return runs.reduce((latest, { next }) => later(latest, next), due);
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

/** The tick that makes a job overdue, if the record doesn't know of a claim for it. */
export function unclaimedTick(job: StoredJob, now: Clocks): Due | undefined {
  const due = awaitedTick(job);
  return due !== null && isOverdue(job, now) && due.tick.at > job.usedUntil ? due : undefined;
}

function isOverdue(job: StoredJob, now: Clocks): boolean {
  const due = awaitedTick(job);
  if (due === null || job.runs.some((run) => isAlive(run, now))) return false;
  return timeOf(job, now) > due.at + OVERDUE_AFTER_MS;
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
  // Of several living runs, the oldest has the key.
  const last = newest && isAlive(newest, now) ? runs.find((run) => isAlive(run, now)) : newest;
  const lastRun = last && runOf(last, now);
  const due = awaitedTick(job);
  return {
    key,
    label,
    strategy,
    schedule,
    status: statusOf(lastRun?.outcome, isOverdue(job, now)),
    lastRun,
    lastSuccess: lastSuccess && runOf(lastSuccess, now),
    nextDueAt: due === null ? undefined : new Date(due.at),
    isStopped: job.stoppedAt !== undefined,
  };
}

function statusOf(outcome: JobOutcome | undefined, isLate: boolean): JobStatus {
  if (outcome === 'failed' || outcome === 'interrupted') return outcome;
  return isLate ? 'overdue' : 'fine';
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

/** Looks like a name. Other text may be a message in the wrong place. */
const NAME = /^[\p{L}\p{N}_$.:/-]{1,64}$/u;

/** What a record keeps of anything that was thrown. */
export function errorFacts(thrown: unknown): NonNullable<JobRun['error']> {
  const isName = (text: unknown): text is string => typeof text === 'string' && NAME.test(text);
  try {
    const { constructor, code } = (thrown ?? {}) as { constructor?: { name?: unknown }; code?: unknown };
    const name = thrown === undefined || thrown === null ? String(thrown) : constructor?.name;
    const hasCode = isName(code) || Number.isFinite(code);
    return { class: isName(name) ? name : 'Error', ...(hasCode && { code: code as string | number }) };
  } catch {
    // A getter has thrown.
    return { class: 'Error' };
  }
}
