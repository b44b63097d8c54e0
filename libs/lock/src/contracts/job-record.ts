/**
 * What the store remembers of a job with `oncePerTick`.
 *
 * @publicApi
 */
export interface JobRecord {
  /** The job's key. Several keys are sorted, with spaces between them. */
  readonly key: string;
  /** The method: `Settlement.settle`. */
  readonly label: string;
  /** The name of the strategy whose store has the record. */
  readonly strategy: string;
  /** For people: `0 2 * * * (Asia/Seoul)`, or `every 5000 ms`. It tells apart the jobs of one key. */
  readonly schedule: string;
  readonly status: JobStatus;
  /** Absent before the first run. */
  readonly lastRun?: JobRun;
  readonly lastSuccess?: JobRun;
  /** It stays in the past until a tick runs. Absent if the job is stopped, or has no further tick. */
  readonly nextDueAt?: Date;
  /** Whether the application has stopped or disabled the job. */
  readonly isStopped: boolean;
}

/**
 * Whether a job needs attention. The first that applies counts.
 * - `failed`, `interrupted`: the outcome of its last run.
 * - `overdue`: no run is recorded, a minute after a cron's tick or the end of an interval's slot. Or a run is still going a
 *   minute after the job's next tick, and the job has no `holdAtMost`.
 * - `fine`: all else, also before its first run.
 */
export type JobStatus = 'failed' | 'interrupted' | 'overdue' | 'fine';

/** One run of a job. Times are by the clock of its server. */
export interface JobRun {
  /** The cron's scheduled instant, or the start of the interval's slot. */
  readonly tick: Date;
  readonly server: { readonly host: string; readonly pid: number };
  readonly startedAt: Date;
  /** Absent while it runs, and if its server died. */
  readonly endedAt?: Date;
  readonly outcome: JobOutcome;
  /** What it threw. The message is not kept, because it may hold users' data. Neither is a code that looks like data. */
  readonly error?: { readonly class: string; readonly code?: string | number };
}

/** `interrupted`: its server died, or lost the lock. */
export type JobOutcome = 'running' | 'succeeded' | 'failed' | 'interrupted';

/** The options of `LockService.jobs`. */
export interface JobListOptions {
  /**
   * The name of a strategy.
   *
   * @defaultValue all that keep records
   */
  readonly strategy?: string;
}

/** The options of `LockService.forgetJob`. */
export interface ForgetJobOptions extends JobListOptions {
  /**
   * The method, if several jobs share the key: `Settlement.settle`.
   *
   * @defaultValue all jobs of the key
   */
  readonly label?: string;
}

/** A job with `oncePerTick`, as its own application knows it without a record. */
export type OwnJob = Pick<JobRecord, 'key' | 'label' | 'strategy' | 'schedule'>;
