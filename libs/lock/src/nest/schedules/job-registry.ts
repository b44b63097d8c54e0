import { clearInterval, setInterval } from 'node:timers';
import type { OwnJob } from '../../contracts/job-record.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { STRATEGIES_WITH_JOB_STORE } from '../../core/features/jobs/job-records.js';
import { MAX_CLOCK_ERROR_MS } from '../../core/features/jobs/tick.js';
import { methodsOf, classOf, providedObjectsOf } from '../setup/provider-discovery.js';
import { jobOptionWarnings } from './job-option-warnings.js';
import { locksOf, tickJobOf } from './job-metadata-lookup.js';
import { checkTicksDiffer, TickCollisionDetector } from './ticks/tick-collision-check.js';
import { TickJob, type JobParts } from './ticks/tick-job-runner.js';

/**
 * How often the jobs are polled for the effects of `setTime()`, `stop()` and `start()`. The scheduler has no event for these. A poll writes
 * nothing to the store unless a job has changed.
 */
const POLL_INTERVAL_MS = 1_000;

/**
 * Manages an application's scheduled `@ExclusiveJob` methods from startup to shutdown. Such a job runs on only one server at each scheduled
 * time (each tick).
 */
export class TickJobRegistry {
  private readonly jobs: TickJob[] = [];
  private readonly collisionDetector = new TickCollisionDetector();
  private pollTimer: NodeJS.Timeout | undefined;

  constructor(readonly app: JobParts) {}

  /**
   * Returns the job of a method, and creates the job on first use. Undefined unless the method has `@ExclusiveJob` with `@Cron` or
   * `@Interval`, and no `oncePerTick: false`.
   */
  of(instance: object, propertyKey: string | symbol): TickJob | undefined {
    const known = this.jobs.find(
      ({ method }) => method.instance === instance && method.propertyKey === propertyKey,
    );
    if (known !== undefined) return known;
    const declared = tickJobOf(instance, propertyKey);
    if (declared === undefined) return undefined;
    const { key, catchUp, lock: jobLock } = declared;
    const [first] = locksOf(instance, propertyKey);
    const method = { ...first, instance, key, catchUp, jobLock };
    const job = new TickJob(this.app, method, () => this.jobs, this.collisionDetector);
    this.jobs.push(job);
    return job;
  }

  /**
   * Finds the jobs, before the scheduler starts them.
   *
   * @throws {LockConfigurationError} `catchUp` can't work for a job.
   */
  prepare(): void {
    for (const instance of providedObjectsOf(this.app.modules)) {
      if (typeof instance === 'function') continue;
      for (const { propertyKey } of methodsOf(classOf(instance))) {
        const job = this.of(instance, propertyKey);
        if (job !== undefined) checkCatchUp(job);
      }
    }
  }

  /**
   * Starts the jobs, and returns warnings. Called after all `onApplicationBootstrap` hooks, in which the application may change schedules.
   *
   * @throws {LockConfigurationError} `catchUp` can't work for a job, or two jobs with the same key and time would keep each other from
   *   running.
   */
  start(): readonly string[] {
    try {
      for (const job of this.jobs) checkCatchUp(job);
      // Compute the keys of all jobs before any job starts. A starting job writes a status record to the store, and that record lists the
      // other jobs with the same key.
      for (const job of this.jobs) if (job.schedule !== undefined) job.tryTarget();
      checkTicksDiffer(this.jobs);
    } catch (error) {
      // Nest doesn't close an application whose startup has failed, and the scheduler's timers would keep the process alive. So stop the
      // jobs here.
      for (const job of this.jobs) job.schedule?.stop();
      throw error;
    }
    for (const job of this.jobs) job.start();
    // This is the real `setInterval` of `node:timers`. A test that advances fake timers by a month would otherwise run a poll for each
    // second.
    if (this.jobs.length > 0)
      this.pollTimer = setInterval(() => this.pollSchedules(), POLL_INTERVAL_MS).unref();
    return jobOptionWarnings(this.jobs);
  }

  /**
   * At shutdown, stops this process from taking further scheduled runs, so that other servers get them. If the application stops a job
   * after this point, the job is not recorded as stopped.
   */
  endClaims(): Promise<void> {
    this.pollSchedules();
    clearInterval(this.pollTimer);
    return this.app.claims.close();
  }

  /** Writes the pending updates to the jobs' status records in the store. Call this before the strategies close. */
  async close(): Promise<void> {
    await Promise.all(this.jobs.map((job) => job.close()));
  }

  /** Resolves when this process's pending updates are written to the jobs' status records in the store, or after a second at the latest. */
  async flush(): Promise<void> {
    this.pollSchedules();
    await Promise.all(this.jobs.map((job) => job.flush()));
  }

  summaries(): readonly OwnJob[] {
    return this.jobs.flatMap((job) => job.summary ?? []);
  }

  private pollSchedules(): void {
    for (const job of this.jobs) job.pollSchedule();
  }
}

/**
 * Throws if a job's `catchUp` can't work. This runs twice at startup, because a cron schedule is unknown until the scheduler has started
 * it.
 */
function checkCatchUp(job: TickJob): void {
  const { label, catchUp } = job.method;
  if (catchUp === undefined) return;
  if (job.options.whenUnavailable === 'run') {
    throw new LockConfigurationError(
      `${label} has catchUp, and the defaults of LockModule have whenUnavailable: 'run'. A tick that ran without its claim ` +
        "would run again. Give the job whenUnavailable: 'throw', or remove catchUp.",
    );
  }
  const { strategy, keepsRecords } = job.strategyInfo();
  if (!keepsRecords) {
    throw new LockConfigurationError(
      `${label} has catchUp, but its strategy "${strategy}" keeps no record of jobs. Use one of ${STRATEGIES_WITH_JOB_STORE}, or remove catchUp.`,
      { strategy },
    );
  }
  const timetable = job.schedule?.timetable;
  const longest = (timetable?.shortestSpan() ?? Infinity) + MAX_CLOCK_ERROR_MS;
  if (catchUp <= longest) return;
  throw new LockConfigurationError(
    `${label} has a catchUp of ${catchUp} ms, which outlasts the claim of a tick of "${timetable?.text}". A claim ends 10 minutes ` +
      `after the next tick is due. Set catchUp to at most ${longest} ms.`,
  );
}
