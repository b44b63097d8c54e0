/**
 * Logs one warning for a job's run that takes so long that it may hang. The warning has its own timer, and can't wait for the job's next
 * scheduled call, because with `waitForCompletion` the scheduler doesn't call a job while its run lasts.
 *
 * Every job with `@Cron` or `@Interval` gets the warning, even with `oncePerTick: false`.
 */
import { hostname } from 'node:os';
import { MAX_TIMER_MS } from '../../../utils/with-timeout.js';
import { Logger } from '../../../utils/logger.js';
import { OVERDUE_AFTER_MS } from '../../../core/features/jobs/job-status.js';
import { duration } from '../../../observe/watch/model/formatting.js';
import { nextTickOf, type Schedule } from '../cron/nest-schedule-adapter.js';

/** A run of a job that is about to begin. */
export interface JobRun {
  readonly label: string;
  readonly tick: number;
  readonly schedule: Schedule | undefined;
  readonly holdAtMost: number | undefined;
}

/**
 * The time at which this run of a job is suspected of hanging: a minute after the job's next scheduled time. Undefined if there is no next
 * time. Also undefined if the job has the option `holdAtMost`, which sets its own limit for a run.
 */
export function overdueTimeOf({ tick, schedule, holdAtMost }: JobRun): number | undefined {
  const next = holdAtMost === undefined ? nextTickOf(schedule, tick) : null;
  return next === null ? undefined : next.at + OVERDUE_AFTER_MS;
}

/**
 * Starts the timer that logs a warning if a job's run takes so long that it may hang. The caller must clear the timer when the run ends.
 */
export function scheduleHangWarning(run: JobRun, overdueAt = overdueTimeOf(run)): NodeJS.Timeout | undefined {
  const startedAt = Date.now();
  const limit = overdueAt === undefined ? run.holdAtMost : overdueAt - startedAt;
  if (limit === undefined) return undefined;
  const verdict =
    overdueAt === undefined
      ? "That is the job's holdAtMost."
      : 'The job is overdue, and skips its ticks until the run ends. If runs may outlast ticks, set holdAtMost: then only that limit counts.';
  const warn = (): void =>
    new Logger('DistributedLock').warn(
      `${run.label} is still running its tick of ${new Date(run.tick).toISOString()} on ${hostname()} (process ${process.pid}), ` +
        `after ${duration(Date.now() - startedAt)}. ${verdict} holdAtMost ends the lock, so it must be far above the longest run.`,
    );
  return setTimeout(warn, Math.min(limit, MAX_TIMER_MS)).unref();
}
