/**
 * All that the library knows of `@nestjs/schedule` 3 to 12, which may not be installed: its metadata, its explorer and its
 * registry. The package calls a method as any other caller does, so only its explorer can tell a tick from a manual call.
 */
import { randomUUID } from 'node:crypto';
import type { ModulesContainer } from '@nestjs/core';
import { isFirstPatch, wrapMethod } from '../../../utils/wrap-method.js';
import { processGlobal } from '../../../utils/process-global.js';
import type { Due, Tick } from '../../../core/features/jobs/tick.js';
import { cronTimetable, tickOf, type CronJob } from './cron-ticks.js';
import { IntervalTimetable, type Timetable } from './timetable.js';

const CRON = 'SCHEDULE_CRON_OPTIONS';
const INTERVAL = 'SCHEDULE_INTERVAL_OPTIONS';
const NAME = 'SCHEDULER_NAME';
const TIMEOUT = 'SCHEDULE_TIMEOUT_OPTIONS';

/**
 * Resolves to the tick that the scheduler fires now. `manual`: the application has fired the job, by `fireOnTick()`. `no tick`: the
 * scheduler has fired it by mistake, around a change of the clocks.
 */
export type TickNow = (modules: ModulesContainer) => Promise<Tick | 'manual' | 'no tick'>;

/** Makes the scheduler's `call` of a method, if this process gets the tick. `args` are the arguments of that call. */
export type TickFilter = (tickNow: TickNow, args: readonly unknown[], call: () => unknown) => Promise<void>;

/** What the scheduler does with a method at present. */
export interface Schedule {
  readonly timetable: Timetable;
  /** False if the job is disabled, stopped or deleted. */
  readonly isOn: boolean;
  /** The job's kind and name in the scheduler's registry: `@Cron settle`. */
  readonly name: string;
  /** During the `initialDelay` of a cron: a time by which the scheduler has started the job. Meanwhile the job counts as on. */
  readonly startsAt?: number;
  stop(): void;
}

/** The first tick that this process will fire, after a given tick. Null if there is none. */
export function nextTickOf(schedule: Schedule | undefined, tick: number): Due | null {
  try {
    return schedule?.timetable.nextAfter(Math.max(Date.now(), tick, schedule.startsAt ?? 0)) ?? null;
  } catch {
    // The package `cron` looks only eight years ahead.
    return null;
  }
}

/** What the library knows of one scheduled method. */
interface Ticks {
  readonly now: TickNow;
  /** Undefined until the scheduler has the job. */
  schedule(modules: ModulesContainer): Schedule | undefined;
  callEnded?(): void;
}

type Method = (...args: unknown[]) => unknown;
type Methods = Readonly<Record<string | symbol, Method>>;

interface CronOptions {
  readonly name?: string;
  readonly waitForCompletion?: boolean;
  readonly disabled?: boolean;
  readonly initialDelay?: number;
}

interface Explorer {
  lookupSchedulers: (this: Explorer, instance: object, propertyKey: string) => unknown;
}

interface Registry {
  getCronJobs(): ReadonlyMap<string, CronJob>;
  getIntervals?(): readonly string[];
  deleteInterval(name: string): void;
}

/** Whether a method has `@Cron` or `@Interval`. */
export function isScheduled(instance: object, propertyKey: string | symbol): boolean {
  return hasAny([CRON, INTERVAL], instance, propertyKey);
}

/** Whether a method has `@Timeout`. That has no ticks, because each server counts from its own start. */
export function hasTimeout(instance: object, propertyKey: string | symbol): boolean {
  return hasAny([TIMEOUT], instance, propertyKey);
}

/** What a method's `@Cron` or `@Interval` says of its times. Undefined without either, and for a disabled job. */
export function writtenTimesOf(
  instance: object,
  propertyKey: string | symbol,
): Readonly<Record<string, unknown>> | undefined {
  if (!isScheduled(instance, propertyKey)) return undefined;
  const method = (instance as Methods)[propertyKey];
  const { cronTime, timeZone, utcOffset, timeout, disabled } = Object(
    Reflect.getMetadata(isCron(method) ? CRON : INTERVAL, method),
  ) as Readonly<Record<string, unknown>>;
  return disabled ? undefined : { cronTime, timeZone, utcOffset, timeout };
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
    if (!isFirstPatch(explorers, 'ticks')) continue;
    wrapMethod(explorers, 'lookupSchedulers', (lookUp, [instance, key]: [Record<string, never>, string]) => {
      const filter = filterOf(instance, key);
      if (filter === undefined || !isScheduled(instance, key)) return lookUp(instance, key);
      return lookUp({ [key]: filtered(filter, instance, key) }, key);
    });
  }
}

const ticksOf = processGlobal(
  'scheduled-methods',
  () => new WeakMap<object, Readonly<Record<string | symbol, Ticks>>>(),
);

/** The schedule of a method with a filter. Undefined if no scheduler has it. */
export function scheduleOf(
  modules: ModulesContainer,
  instance: object,
  propertyKey: string | symbol,
): Schedule | undefined {
  return ticksOf.get(instance)?.[propertyKey]?.schedule(modules);
}

/** What the scheduler gets in place of a method. */
function filtered(filter: TickFilter, instance: object, propertyKey: string): Method {
  const method = (instance as Methods)[propertyKey];
  const scheduled: Method = async (...args) => {
    try {
      await filter(ticks.now, args, () => method.apply(instance, args));
    } finally {
      ticks.callEnded?.();
    }
  };
  for (const name of Reflect.getMetadataKeys(method) as unknown[]) {
    Reflect.defineMetadata(name, Reflect.getMetadata(name, method), scheduled);
  }
  const ticks: Ticks = isCron(method) ? cronTicks(scheduled) : intervalTicks(scheduled);
  ticksOf.set(instance, { ...ticksOf.get(instance), [propertyKey]: ticks });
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

/** A job without a name gets one, by which the registry tells whether it has been deleted. */
function intervalTicks(scheduled: Method): Ticks {
  const { timeout } = (Reflect.getMetadata(INTERVAL, scheduled) ?? {}) as { readonly timeout?: unknown };
  // As setInterval reads it.
  const period = Math.trunc(Number(timeout)) >= 1 ? Math.trunc(Number(timeout)) : 1;
  const timetable = new IntervalTimetable(period);
  const name = (Reflect.getMetadata(NAME, scheduled) as string | undefined) ?? randomUUID();
  Reflect.defineMetadata(NAME, name, scheduled);
  let wasOn = false;
  const schedule = (modules: ModulesContainer): Schedule | undefined => {
    const registry = registriesOf(modules).find((each) => each.getIntervals?.().includes(name));
    wasOn ||= registry !== undefined;
    return wasOn
      ? {
          timetable,
          name: `@Interval ${name}`,
          isOn: registry !== undefined,
          stop: () => registry?.deleteInterval(name),
        }
      : undefined;
  };
  return { now: () => Promise.resolve(timetable.fire(Date.now()).tick), schedule };
}

/** By how much the scheduler's timer may be late. */
const MAX_TIMER_LAG_MS = 500;

/** Asks the running job, because the application can change its time. So a job without a name gets one. */
function cronTicks(scheduled: Method): Ticks {
  const options = Reflect.getMetadata(CRON, scheduled) as CronOptions;
  const name = options.name || randomUUID();
  Reflect.defineMetadata(CRON, { ...options, name }, scheduled);
  const seen = new WeakSet<Date>();
  // An application that imports the scheduler twice has two jobs of the name.
  const jobsIn = (modules: ModulesContainer): readonly CronJob[] =>
    registriesOf(modules).flatMap((registry) => registry.getCronJobs().get(name) ?? []);
  let jobs: readonly CronJob[] = [];
  const now: TickNow = async (modules) => {
    // A job that is due at its start fires before it is registered.
    await Promise.resolve();
    jobs = jobsIn(modules);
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
  let delayEndsAt: number | undefined;
  let last: { readonly cronTime: object; readonly timetable: Timetable | undefined } | undefined;
  const schedule = (modules: ModulesContainer): Schedule | undefined => {
    const registered = jobsIn(modules);
    const [job] = registered;
    if (job !== undefined && job.cronTime !== last?.cronTime)
      last = { cronTime: job.cronTime, timetable: timetableOf(job) };
    const stop = (): void => registered.forEach((each) => each.stop());
    const isStarted = registered.some(isOn);
    if (isStarted || options.disabled || !options.initialDelay) delayEndsAt = 0;
    else if (job !== undefined) delayEndsAt ??= Date.now() + Number(options.initialDelay) + MAX_TIMER_LAG_MS;
    const startsAt = job !== undefined && Date.now() < (delayEndsAt ?? 0) ? delayEndsAt : undefined;
    return (
      last?.timetable && {
        timetable: last.timetable,
        name: `@Cron ${name}`,
        isOn: isStarted || startsAt !== undefined,
        startsAt,
        stop,
      }
    );
  };
  return { now, schedule, callEnded };
}

/** Undefined for an expression that names no time, which only a job that isn't started can have. */
function timetableOf(job: CronJob): Timetable | undefined {
  try {
    return cronTimetable(job);
  } catch {
    return undefined;
  }
}

/** A job that runs once stops by itself when it fires. */
function isOn(job: CronJob): boolean {
  const { realDate, source } = job.cronTime;
  return (
    (job.isActive ?? job.running) === true || (realDate === true && Number(job.lastDate()) >= Number(source))
  );
}

const registries = new WeakMap<ModulesContainer, readonly Provider[]>();

/** The providers are sought once, because each job asks every second. */
function registriesOf(modules: ModulesContainer): readonly Registry[] {
  const providers = registries.getOrInsertComputed(modules, () => providersWith('getCronJobs', modules));
  return providers.map(({ instance }) => instance as Registry);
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
