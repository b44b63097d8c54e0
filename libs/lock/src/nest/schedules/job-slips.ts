/** Warnings of job options that are valid, but hardly meant. They are no errors, because earlier releases start with them. */
import { isDeepStrictEqual } from 'node:util';
import { resolveLockOptions } from '../../contracts/lock-call-options.js';
import { printable } from '../../contracts/lock-key.js';
import { KEEPERS } from '../../core/jobs/job-records.js';
import { labelOf } from '../../core/method/distributed-lock.decorator.js';
import { tickKeyOf } from '../../core/method/exclusive-job.decorator.js';
import type { LockedMethod } from '../../core/method/lock-host.js';
import { nextTickOf, writtenTimesOf } from './nest-schedule.js';
import type { TickJob } from './tick-job.js';

export interface ScheduledMethod extends LockedMethod {
  readonly instance: object;
}

/**
 * For methods with the same key and times, unless both have `oncePerTick`: see {@link slipsOf}. The library doesn't follow the
 * schedules of other methods, so it compares what the decorators say. Methods that wait for each other all run, and are no slip.
 */
export function twinJobs(methods: readonly ScheduledMethod[]): readonly string[] {
  const jobs = methods.flatMap(({ instance, propertyKey, template, options, settings }) => {
    const times = writtenTimesOf(instance, propertyKey);
    const { holdAtLeast, limit } = resolveLockOptions(options);
    const turnsAway = holdAtLeast > 0 || Reflect.get(settings ?? {}, 'whenBusy') === 'skip';
    if (!times || !turnsAway || limit !== undefined || template === undefined || template.includes('<'))
      return [];
    const hasTicks = tickKeyOf(instance, propertyKey) !== undefined;
    return { label: labelOf(instance, propertyKey), hasTicks, wish: { template, times } };
  });
  return jobs.flatMap(({ label, hasTicks, wish }, index) =>
    jobs
      .slice(0, index)
      .filter(
        (other) =>
          other.label !== label && !(other.hasTicks && hasTicks) && isDeepStrictEqual(other.wish, wish),
      )
      .map((other) => sameTicks(`${other.label} and ${label}`, wish.template)),
  );
}

function sameTicks(both: string, key: string): string {
  return `${both} have the key "${printable(key)}" and the same ticks, so only one of them runs per tick. Give each its own key.`;
}

/** For the jobs with `oncePerTick`, once the scheduler has them. */
export function slipsOf(all: readonly TickJob[]): readonly string[] {
  const now = Date.now();
  const jobs = all.flatMap((job) => {
    const { schedule, options, method } = job;
    if (schedule?.isOn !== true) return [];
    const { instance, propertyKey, catchUp = Infinity } = method;
    const claim = { key: job.tryTarget()?.key, tick: nextTickOf({ ...schedule, startsAt: now }, now)?.tick };
    // Two subclasses may inherit one method.
    return {
      label: labelOf(instance, propertyKey),
      owner: instance.constructor,
      schedule,
      options,
      catchUp,
      claim,
      ...job.home(),
    };
  });
  const warnings = new Set<string>();
  for (const [index, { label, owner, schedule, options, catchUp, claim, strategy }] of jobs.entries()) {
    for (const other of jobs.slice(0, index).filter((each) => each.label !== label || each.owner !== owner)) {
      const both = `${other.label} and ${label}`;
      if (other.schedule.name === schedule.name)
        warnings.add(
          `${both} have the same name (${printable(schedule.name)}), so the scheduler runs only one of them. Give each its own name.`,
        );
      else if (claim.key && other.strategy === strategy && isDeepStrictEqual(other.claim, claim))
        warnings.add(sameTicks(both, claim.key));
    }
    if (
      claim.tick &&
      options.holdAtLeast > 0 &&
      options.holdAtLeast >= (schedule.timetable.shortestSpan() || Infinity)
    )
      warnings.add(
        `${label} has a holdAtLeast that lasts until its next tick, which is then skipped. With oncePerTick, set holdAtLeast: 0.`,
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
        `missed run. Only ${KEEPERS} keep records.`,
    );
  }
  return [...warnings];
}
