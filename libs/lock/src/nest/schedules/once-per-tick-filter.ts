/**
 * Connects `@ExclusiveJob` to the scheduler, so that only one server runs each tick, which is one scheduled time of a job. Before the
 * scheduler calls such a method, the process claims the tick, by taking a lock that is named after that time (`tick-claims.ts`). Only the
 * process that gets the claim calls the method, which then takes its ordinary lock.
 *
 * `nest-schedule-adapter.ts` and `cron-ticks.ts` tell which tick is firing, and `tick-job-runner.ts` claims and runs the tick for one job.
 * `job-metadata-lookup.ts` tells which methods have ticks. `job-checks.ts` fails the startup if another scheduled method would run on every server.
 *
 * - The claim is complete before the run, so a run that throws or crashes is not repeated.
 * - The claim comes before the key. Otherwise a server with an old tick could hold the key just when a new tick needs it.
 */
import { resolveLockOptions } from '../../contracts/options/lock-options.js';
import { processGlobal } from '../../utils/process-global.js';
import { hostOf, type Host } from '../../core/decorators/lock-host.js';
import { scheduleHangWarning } from './ticks/hang-warning.js';
import { locksOf, tickJobOf } from './job-metadata-lookup.js';
import {
  filterTicks,
  scheduleOf,
  type TickFilter,
  type CurrentTickReader,
} from './cron/nest-schedule-adapter.js';
import { runOutsideFailedCalls } from './tick-async-context.js';
import type { JobParts } from './ticks/tick-job-runner.js';
import type { TickJobRegistry } from './job-registry.js';

export interface JobApplication extends JobParts {
  readonly host: Host;
  readonly jobs: TickJobRegistry;
}

const applications = processGlobal('job-applications', () => new WeakMap<Host, JobApplication>());

/**
 * Patches the scheduler, so that only one server runs each scheduled time of the application's `@ExclusiveJob` methods. Must be called
 * before the `onModuleInit` hooks, in which the scheduler finds its methods.
 */
export function enableTickClaims(application: JobApplication): void {
  applications.set(application.host, application);
  filterTicks(
    application.modules,
    (instance, name) => filterOf(instance, name) ?? hangWarningFilterOf(instance, name),
  );
}

/**
 * Returns the function that the scheduler calls in place of an `@ExclusiveJob` method, and that runs the method only if this process wins
 * the scheduled time. Undefined for any other method, and with `oncePerTick: false`.
 */
export function filterOf(instance: object, propertyKey: string): TickFilter | undefined {
  // `instance` may be a primitive, because the scheduler also scans providers that are strings or numbers.
  const label = tickJobOf(Object(instance) as object, propertyKey)?.lock.label;
  if (label === undefined) return undefined;
  return async (tickNow, args, call) => {
    const application = applications.get(hostOf(instance, label));
    const tick = application === undefined ? 'manual' : await tickNow(application.modules);
    if (application === undefined || tick === 'manual') await call();
    else if (tick !== 'no tick') {
      const job = application.jobs.of(instance, propertyKey);
      await runOutsideFailedCalls(() => job?.fire(tick, args, call));
    }
  };
}

/**
 * Returns a wrapper for a scheduled method that skips its run while its key is held, but isn't limited to one run per scheduled time, as
 * with `oncePerTick: false`. The wrapper lets every call pass, and only logs a warning if a run seems to hang.
 */
function hangWarningFilterOf(instance: object, propertyKey: string): TickFilter | undefined {
  const method = locksOf(instance, propertyKey).find(
    ({ options }) => resolveLockOptions(options).whenBusy === 'skip',
  );
  if (method === undefined) return undefined;
  const { label, options } = method;
  const planWarning = async (tickNow: CurrentTickReader): Promise<NodeJS.Timeout | undefined> => {
    const application = applications.get(hostOf(instance, label));
    const tick = application && (await tickNow(application.modules));
    if (application === undefined || typeof tick !== 'object') return undefined;
    const { holdAtMost } = resolveLockOptions(options, application.defaults);
    const schedule = scheduleOf(application.modules, instance, propertyKey);
    return scheduleHangWarning({ label, tick: tick.at, schedule, holdAtMost });
  };
  return async (tickNow, _args, call) => {
    // If the library can't read the schedule, the job still runs, and only the warning is lost.
    const warning = planWarning(tickNow).catch(() => undefined);
    try {
      await call();
    } finally {
      clearTimeout(await warning);
    }
  };
}
