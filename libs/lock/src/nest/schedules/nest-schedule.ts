/**
 * All that the library knows of `@nestjs/schedule` 3 to 12, which may not be installed: its metadata, its explorer and its
 * registry. The package calls a method as any other caller does, so only its explorer can tell a tick from a manual call.
 */
import { randomUUID } from 'node:crypto';
import type { ModulesContainer } from '@nestjs/core';
import { sharedByAllVersions } from '../../contracts/shared-by-copies.js';
import { tickOf, type CronJob, type Tick } from './cron-ticks.js';

const CRON = 'SCHEDULE_CRON_OPTIONS';
const INTERVAL = 'SCHEDULE_INTERVAL_OPTIONS';
const TIMEOUT = 'SCHEDULE_TIMEOUT_OPTIONS';

/**
 * Resolves to the tick that the scheduler fires now. `manual`: the application has fired the job, by `fireOnTick()`. `no tick`: the
 * scheduler has fired it by mistake, around a change of the clocks.
 */
export type TickNow = (modules: ModulesContainer) => Promise<Tick | 'manual' | 'no tick'>;

/** Resolves to whether this process runs the method for this tick. `args` are the arguments of the scheduler's call. */
export type TickFilter = (tickNow: TickNow, args: readonly unknown[]) => Promise<boolean>;

interface Ticks {
  readonly now: TickNow;
  callEnded?(): void;
}

type Method = (...args: unknown[]) => unknown;
type Methods = Readonly<Record<string | symbol, Method>>;

interface CronOptions {
  readonly name?: string;
  readonly waitForCompletion?: boolean;
}

interface Explorer {
  lookupSchedulers: (this: Explorer, instance: object, propertyKey: string) => unknown;
}

interface Registry {
  getCronJobs(): ReadonlyMap<string, CronJob>;
}

/** Whether a method has `@Cron` or `@Interval`. */
export function isScheduled(instance: object, propertyKey: string | symbol): boolean {
  return hasAny([CRON, INTERVAL], instance, propertyKey);
}

/** Whether a method has `@Timeout`. That has no ticks, because each server counts from its own start. */
export function hasTimeout(instance: object, propertyKey: string | symbol): boolean {
  return hasAny([TIMEOUT], instance, propertyKey);
}

function hasAny(metadata: readonly string[], instance: object, propertyKey: string | symbol): boolean {
  const method: unknown = (instance as Methods)[propertyKey];
  return typeof method === 'function' && metadata.some((name) => Reflect.hasMetadata(name, method));
}

/** Whether the application has a scheduler that looks for scheduled methods, as `ScheduleModule.forRoot()` adds one. */
export function hasScheduler(modules: ModulesContainer): boolean {
  return providersWith('lookupSchedulers', modules).length > 0;
}

/** Whether the application has a scheduler whose calls {@link filterTicks} can't reach. */
export function hasUnknownScheduler(modules: ModulesContainer): boolean {
  const hasExplorer = providersOf(modules).some(({ name }) => name === 'ScheduleExplorer');
  return (hasExplorer || providersWith('getCronJobs', modules).length > 0) && !hasScheduler(modules);
}

/** What this version of the package lacks to tell the ticks of a scheduled method. */
export function missingForTicks(
  modules: ModulesContainer,
  instance: object,
  propertyKey: string | symbol,
): readonly string[] {
  const method = (instance as Methods)[propertyKey];
  if (isCron(method))
    return providersWith('getCronJobs', modules).length > 0 ? [] : ['SchedulerRegistry.getCronJobs'];
  return 'timeout' in Object(Reflect.getMetadata(INTERVAL, method)) ? [] : [`${INTERVAL}.timeout`];
}

const patched = sharedByAllVersions('gated-explorers', () => new WeakSet<Explorer>());

/**
 * Makes the scheduler ask a method's filter before each call. It changes the explorer's class, because its object may not be made
 * yet. So `filterOf` must be the same for all applications.
 */
export function filterTicks(
  modules: ModulesContainer,
  filterOf: (instance: object, propertyKey: string) => TickFilter | undefined,
): void {
  for (const { metatype } of providersWith('lookupSchedulers', modules)) {
    const explorers = metatype?.prototype as Explorer;
    if (patched.has(explorers)) continue;
    patched.add(explorers);
    const { lookupSchedulers } = explorers;
    explorers.lookupSchedulers = function (instance, propertyKey) {
      const filter = filterOf(instance, propertyKey);
      if (filter === undefined || !isScheduled(instance, propertyKey))
        return lookupSchedulers.call(this, instance, propertyKey);
      const scheduled = filtered(filter, instance, (instance as Methods)[propertyKey]);
      return lookupSchedulers.call(this, { [propertyKey]: scheduled }, propertyKey);
    };
  }
}

/** What the scheduler gets in place of a method. */
function filtered(filter: TickFilter, instance: object, method: Method): Method {
  const scheduled: Method = async (...args) => {
    try {
      if (await filter(ticks.now, args)) await method.apply(instance, args);
    } finally {
      ticks.callEnded?.();
    }
  };
  for (const name of Reflect.getMetadataKeys(method) as unknown[]) {
    Reflect.defineMetadata(name, Reflect.getMetadata(name, method), scheduled);
  }
  const ticks: Ticks = isCron(method) ? cronTicks(scheduled) : { now: intervalTicks(scheduled) };
  return scheduled;
}

/** Of two decorators on one method, the scheduler uses the upper one. */
function isCron(method: Method): boolean {
  if (!Reflect.hasMetadata(CRON, method)) return false;
  return (
    !Reflect.hasMetadata(INTERVAL, method) || Reflect.getMetadata('SCHEDULER_TYPE', method) === CRON_TYPE
  );
}

/** `SchedulerType.CRON`. */
const CRON_TYPE = 1;

function intervalTicks(scheduled: Method): TickNow {
  const { timeout } = (Reflect.getMetadata(INTERVAL, scheduled) ?? {}) as { readonly timeout?: unknown };
  // As setInterval reads it.
  const period = Math.trunc(Number(timeout)) >= 1 ? Math.trunc(Number(timeout)) : 1;
  return () => {
    const at = Math.floor(Date.now() / period) * period;
    return Promise.resolve({ at, until: at + period });
  };
}

/** Asks the running job, because the application can change its time. So a job without a name gets one. */
function cronTicks(scheduled: Method): Ticks {
  const options = Reflect.getMetadata(CRON, scheduled) as CronOptions;
  const name = options.name || randomUUID();
  Reflect.defineMetadata(CRON, { ...options, name }, scheduled);
  const seen = new WeakSet<Date>();
  let jobs: readonly CronJob[] = [];
  const now: TickNow = async (modules) => {
    // A job that is due at its start fires before it is registered.
    await Promise.resolve();
    // An application that imports the scheduler twice has two jobs of the name.
    jobs = providersWith('getCronJobs', modules).flatMap(
      ({ instance }) => (instance as Registry).getCronJobs().get(name) ?? [],
    );
    const [fired] = jobs
      .map((job) => ({ job, firing: job.lastDate() }))
      .flatMap(({ job, firing }) => (firing && !seen.has(firing) ? [{ job, firing }] : []))
      .sort((one, other) => other.firing.getTime() - one.firing.getTime());
    if (fired === undefined) return 'manual';
    // Later, because a job that has missed its next tick fires twice at once, with one date.
    queueMicrotask(() => seen.add(fired.firing));
    return tickOf(fired.job, fired.firing.getTime()) ?? 'no tick';
  };
  // With `waitForCompletion`, a firing during a call makes no call of its own. The next manual call must not be taken for it.
  const callEnded = (): void => {
    if (!options.waitForCompletion) return;
    for (const firing of jobs.map((job) => job.lastDate())) if (firing) seen.add(firing);
  };
  return { now, callEnded };
}

interface Provider {
  readonly name: unknown;
  readonly instance: unknown;
  readonly metatype: { readonly prototype: unknown } | null;
}

function providersOf(modules: ModulesContainer): readonly Provider[] {
  return [...modules.values()].flatMap(({ providers }) => [...providers.values()]);
}

/** By a method, because a bundler may rename classes. */
function providersWith(
  method: keyof Explorer | keyof Registry,
  modules: ModulesContainer,
): readonly Provider[] {
  return providersOf(modules).filter(
    ({ metatype }) => typeof metatype === 'function' && method in Object(metatype.prototype),
  );
}
