import { clearInterval, setInterval } from 'node:timers';
import type { OwnJob } from '../../contracts/job-record.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { STRATEGIES_WITH_JOB_STORE } from '../../core/features/jobs/job-records.js';
import { MAX_CLOCK_ERROR_MS } from '../../core/features/jobs/tick.js';
import { methodsOf } from '../setup/provider-discovery.js';
import { classOf } from '../setup/provider-discovery.js';
import { providedBy } from '../setup/provider-discovery.js';
import { jobOptionWarnings } from './job-option-warnings.js';
import { locksOf, tickJobOf } from './method-jobs.js';
import { checkTicksDiffer, SharedTicks } from './ticks/tick-collision-check.js';
import { TickJob, type JobParts } from './ticks/tick-job.js';

/** How often the jobs are checked for `setTime()`, `stop()` and `start()`. That sends nothing unless one has changed. */
const LOOK_INTERVAL_MS = 1_000;

/** The jobs with ticks of one application, from its start to its end. */
export class TickJobs {
  private readonly jobs: TickJob[] = [];
  private readonly sharedTicks = new SharedTicks();
  private looking: NodeJS.Timeout | undefined;

  constructor(readonly app: JobParts) {}

  /** Undefined for a method without ticks. */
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
    const job = new TickJob(this.app, method, () => this.jobs, this.sharedTicks);
    this.jobs.push(job);
    return job;
  }

  /**
   * Finds the jobs, before the scheduler starts them.
   *
   * @throws {LockConfigurationError} `catchUp` can't work for one.
   */
  prepare(): void {
    for (const instance of providedBy(this.app.modules)) {
      if (typeof instance === 'function') continue;
      for (const { propertyKey } of methodsOf(classOf(instance))) {
        const job = this.of(instance, propertyKey);
        if (job !== undefined) checkCatchUp(job);
      }
    }
  }

  /**
   * Called after all hooks `onApplicationBootstrap`, in which the application may set its schedules. Returns warnings.
   *
   * @throws {LockConfigurationError} `catchUp` can't work for a job, or two jobs would take each other's ticks.
   */
  start(): readonly string[] {
    try {
      for (const job of this.jobs) checkCatchUp(job);
      // First all keys, because a job must know the others of its key.
      for (const job of this.jobs) if (job.schedule !== undefined) job.tryTarget();
      checkTicksDiffer(this.jobs);
    } catch (error) {
      // Nest doesn't close an application that could not start, and its timers would keep the process alive.
      for (const job of this.jobs) job.schedule?.stop();
      throw error;
    }
    for (const job of this.jobs) job.start();
    // On the real timers, because a test that passes a month in fake time would wait for each second.
    if (this.jobs.length > 0) this.looking = setInterval(() => this.look(), LOOK_INTERVAL_MS).unref();
    return jobOptionWarnings(this.jobs);
  }

  /** Claims no more ticks. Jobs that the application stops from now on don't count as stopped. */
  endClaims(): Promise<void> {
    this.look();
    clearInterval(this.looking);
    return this.app.claims.close();
  }

  /** Writes the last events. Call it before the strategies close. */
  async close(): Promise<void> {
    await Promise.all(this.jobs.map((job) => job.close()));
  }

  /** Resolves when the records have what this process knows, or after a second. */
  async flush(): Promise<void> {
    this.look();
    await Promise.all(this.jobs.map((job) => job.flush()));
  }

  summaries(): readonly OwnJob[] {
    return this.jobs.flatMap((job) => job.summary ?? []);
  }

  private look(): void {
    for (const job of this.jobs) job.look();
  }
}

/** A cron's schedule is unknown until the scheduler has started it. */
function checkCatchUp(job: TickJob): void {
  const { label, catchUp } = job.method;
  if (catchUp === undefined) return;
  if (job.options.whenUnavailable === 'run') {
    throw new LockConfigurationError(
      `${label} has catchUp, and the defaults of LockModule have whenUnavailable: 'run'. A tick that ran without its claim ` +
        "would run again. Give the job whenUnavailable: 'throw', or remove catchUp.",
    );
  }
  const { strategy, keepsRecords } = job.home();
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
