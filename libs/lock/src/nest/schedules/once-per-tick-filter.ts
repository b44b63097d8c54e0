/**
 * Connects `@ExclusiveJob` to Nest's scheduler, so that only one server runs a job at each scheduled time. Such a time is called a tick.
 *
 * When the scheduler fires, each server tries to claim the tick, by taking a lock that is named after that time (`tick-claims.ts`). Only
 * the winner calls the job's method, which then locks the job's own key as usual.
 *
 * - The tick is marked as taken before the method runs, so a run that throws or crashes is not repeated.
 * - The tick is claimed before the job's key is locked. Otherwise a server that is late for an old tick could hold the key, and block the
 *   run of a new tick.
 *
 * Related files:
 * - `nest-schedule-adapter.ts` and `cron-ticks.ts` tell which tick is firing.
 * - `tick-job-runner.ts` claims the tick and runs the job.
 * - `job-metadata-lookup.ts` tells which methods are such jobs.
 * - `job-checks.ts` fails the startup if another scheduled method would run on every server.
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
 * Returns a wrapper for a scheduled method that logs a warning if a run seems to hang. The wrapper lets every call through.
 *
 * It is for methods that skip their run while their lock is busy, but that every server may run at each scheduled time, as with
 * `oncePerTick: false`. Undefined if the method doesn't skip.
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
