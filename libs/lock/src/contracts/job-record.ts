/**
 * The stored status and last runs of a scheduled job with `oncePerTick`, which runs on only one server at each scheduled time.
 *
 * @publicApi
 */
export interface JobRecord {
  /** The job's key. Several keys are sorted, with spaces between them. */
  readonly key: string;
  /** The job's class and method, such as `Settlement.settle`. */
  readonly label: string;
  /** The name of the strategy whose store has the record. */
  readonly strategy: string;
  /**
   * The job's schedule as readable text, such as `0 2 * * * (Asia/Seoul)` or `every 5000 ms`. Jobs that share a key differ by this text.
   */
  readonly schedule: string;
  readonly status: JobStatus;
  /** The job's most recent run. Absent before the first run. */
  readonly lastRun?: JobRun;
  readonly lastSuccess?: JobRun;
  /** The run that has made the job's `status` `failed` or `interrupted`. It is the same as `lastRun` until the next run begins. */
  readonly failedRun?: JobRun;
  /**
   * When the job's next run is due. If that run is missed, this time stays in the past until the job runs again. Absent if the job is
   * stopped, or has no further scheduled time.
   */
  readonly nextDueAt?: Date;
  /** Whether the application has stopped or disabled the job. */
  readonly isStopped: boolean;
}

/**
 * Whether a job needs attention. The first that applies counts.
 * - `failed`, `interrupted`: the outcome of its last run.
 * - `overdue`: no run is recorded, a minute after a cron's tick or the end of an interval's slot. Or a run is still going a
 *   minute after the job's next tick, and the job has no `holdAtMost`.
 * - `failed`, `interrupted`: its last run is still going, and the run before it had that outcome.
 * - `fine`: all else, also before its first run.
 *
 * Special cases:
 * - If the server crashes during a run, the job is `interrupted` within one `ttl`.
 * - If other code holds the lock at the tick, or the chosen server crashes before the run, the job becomes `overdue`.
 * - If you remove a job, change its key, or change both its schedule and its class or method name at once, the old record becomes
 *   `overdue`. It expires 30 days after its first missed tick.
 * - Two jobs with one key and different schedules each have their own record.
 * - If you stop, delete or disable a cron job, its record is stopped, and doesn't become `overdue`. A bad status stays until the next
 *   run or `forgetJob`. Exception: after `deleteCronJob()` during the startup, the record does become `overdue`.
 * - If you stop jobs before `onModuleDestroy`, as in a SIGTERM listener, the record may be stopped, so no alert comes if the servers
 *   stay down. Stop them in that hook or later.
 * - If only some servers disable the job, the record is stopped for 10 minutes, which allows for a rolling deployment. The first run
 *   after that makes it active, and later startups don't stop it again. If you then disable the job everywhere, it becomes `overdue`,
 *   so call `forgetJob`.
 * - A server without `ScheduleModule` doesn't change the record.
 */
export type JobStatus = 'failed' | 'interrupted' | 'overdue' | 'fine';

/** One run of a job. Times are by the clock of its server. */
export interface JobRun {
  /**
   * The time for which this run was scheduled. For `@Interval`, time is divided into slots as long as the interval, and this is the slot's
   * start.
   */
  readonly tick: Date;
  readonly server: { readonly host: string; readonly pid: number };
  readonly startedAt: Date;
  /** When the run ended. Absent while it is still running, and if its server died. */
  readonly endedAt?: Date;
  readonly outcome: JobOutcome;
  /**
   * The class and code of the error that the run threw. The message is not stored, because it may contain users' data. A code that looks
   * like such data is left out too.
   */
  readonly error?: { readonly class: string; readonly code?: string | number };
}

/** The state of one run of a scheduled job. `interrupted` means that its server died or lost the lock. */
export type JobOutcome = 'running' | 'succeeded' | 'failed' | 'interrupted';

/** The options of `LockService.jobs`. */
export interface JobListOptions {
  /**
   * Includes only the jobs of the strategy with this name.
   *
   * @defaultValue all strategies that keep job records
   */
  readonly strategy?: string;
}

/** The options of `LockService.forgetJob`. */
export interface ForgetJobOptions extends JobListOptions {
  /**
   * The method whose job record is deleted, such as `Settlement.settle`. Use it if several jobs share the key.
   *
   * @defaultValue all jobs of the key
   */
  readonly label?: string;
}

/** A scheduled job with `oncePerTick` that this application declares. It has only the fields that are known without reading the store. */
export type OwnJob = Pick<JobRecord, 'key' | 'label' | 'strategy' | 'schedule'>;
