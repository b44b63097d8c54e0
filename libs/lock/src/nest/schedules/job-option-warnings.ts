/** Finds job options that are valid but probably mistaken, for the warnings in the startup log. */
import { printable } from '../../contracts/keys/lock-key.js';
import { STRATEGIES_WITH_JOB_STORE } from '../../core/features/jobs/job-records.js';
import { labelOf } from '../../core/decorators/method-wrapping.js';
import { nextTickOf } from './cron/nest-schedule-adapter.js';
import type { TickJob } from './ticks/tick-job-runner.js';

/** Returns the warnings for the scheduled jobs with `@ExclusiveJob`. Call this after the scheduler has registered the jobs. */
export function jobOptionWarnings(all: readonly TickJob[]): readonly string[] {
  const now = Date.now();
  const jobs = all.flatMap((job) => {
    const { schedule, options, method } = job;
    if (schedule?.isOn !== true) return [];
    const { instance, propertyKey, catchUp = Infinity } = method;
    // Two subclasses may inherit the same method, so the label comes from the instance and not from the decorator.
    return {
      label: labelOf(instance, propertyKey),
      owner: instance.constructor,
      schedule,
      options,
      catchUp,
      ...job.strategyInfo(),
    };
  });
  const warnings = new Set<string>();
  for (const [index, job] of jobs.entries()) {
    const { label, owner, schedule, options, catchUp } = job;
    for (const other of jobs.slice(0, index).filter((each) => each.label !== label || each.owner !== owner)) {
      if (other.schedule.name === schedule.name)
        warnings.add(
          `${other.label} and ${label} have the same name (${printable(schedule.name)}), so the scheduler runs only one of them. Give each its own name.`,
        );
    }
    if (
      options.holdAtLeast > 0 &&
      nextTickOf(schedule, now) !== null &&
      options.holdAtLeast >= (schedule.timetable.shortestSpan() || Infinity)
    )
      warnings.add(
        `${label} has a holdAtLeast that lasts until its next tick, which is then skipped. Remove it, or set both oncePerTick: true and holdAtLeast: 0.`,
      );
    if ((schedule.startsAt ?? now) - now >= catchUp)
      warnings.add(
        `${label} has an initialDelay that outlasts its catchUp, so no tick from before a start is caught up. Raise catchUp.`,
      );
  }
  const unrecorded = new Set(jobs.filter(({ keepsRecords }) => !keepsRecords).map(({ label }) => label));
  if (unrecorded.size > 0) {
    warnings.add(
      `The strategy of ${[...unrecorded].join(', ')} keeps no record of jobs, so jobs() and the command "jobs" show no failed or ` +
        `missed run. Only ${STRATEGIES_WITH_JOB_STORE} keep records.`,
    );
  }
  return [...warnings];
}
