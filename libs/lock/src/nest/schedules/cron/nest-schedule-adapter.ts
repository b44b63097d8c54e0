/**
 * The adapter for `@nestjs/schedule` 3 to 12. The package may not be installed, so this file imports nothing of it, and finds its metadata,
 * its explorer and its registry by name.
 *
 * The scheduler calls a method just as any other caller does. To tell a scheduled call (a tick) from a manual call, the library patches the
 * explorer, which is the class that hands methods to the scheduler.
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
 * Called when the scheduler calls a method, to find out which scheduled time (tick) the call is for. Resolves to `manual` if the
 * application has fired the job with `fireOnTick()`. Resolves to `no tick` if the scheduler has fired the job by mistake, which happens
 * around a change to or from daylight saving time.
 */
export type CurrentTickReader = (modules: ModulesContainer) => Promise<Tick | 'manual' | 'no tick'>;

/**
 * A function that the scheduler calls in place of a job's method. It runs `call` only if this process is the one that may run the job at
 * this scheduled time. `args` are the arguments of the method.
 */
export type TickFilter = (
  tickNow: CurrentTickReader,
  args: readonly unknown[],
  call: () => unknown,
) => Promise<void>;

/** The current state of one method in the scheduler: when the method is due, and whether its job is running. */
export interface Schedule {
  readonly timetable: Timetable;
  /** False if the job is disabled, stopped or deleted. */
  readonly isOn: boolean;
  /** The job's kind and name in the scheduler's registry: `@Cron settle`. */
  readonly name: string;
  /**
   * The time by which the scheduler will have started a cron job that has an `initialDelay`. Set only during that delay. `isOn` is already
   * true then.
   */
  readonly startsAt?: number;
  stop(): void;
}

/** The job's next scheduled time in this process, after both now and the time `tick`. Null if the job will not fire again. */
export function nextTickOf(schedule: Schedule | undefined, tick: number): Due | null {
  try {
    return schedule?.timetable.nextAfter(Math.max(Date.now(), tick, schedule.startsAt ?? 0)) ?? null;
  } catch {
    // The package `cron` throws if the job has no scheduled time within the next eight years.
    return null;
  }
}

/** For one method with `@Cron` or `@Interval`: tells which scheduled time is firing now, and what the method's current schedule is. */
interface TickSource {
  readonly now: CurrentTickReader;
  /** Returns the job's current schedule, or undefined until the scheduler has registered the job. */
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
  return hasAnyMetadata([CRON, INTERVAL], instance, propertyKey);
}

/**
 * Whether a method has `@Timeout`. Such a method has no scheduled time that all servers share, because each server counts the delay from
 * its own startup.
 */
export function hasTimeout(instance: object, propertyKey: string | symbol): boolean {
  return hasAnyMetadata([TIMEOUT], instance, propertyKey);
}

/** The times as they are written in a method's `@Cron` or `@Interval`. Undefined if the method has neither, or its job is disabled. */
export function declaredTimesOf(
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

function hasAnyMetadata(
  metadata: readonly string[],
  instance: object,
  propertyKey: string | symbol,
): boolean {
  const method: unknown = (instance as Methods)[propertyKey];
  return typeof method === 'function' && metadata.some((name) => Reflect.hasMetadata(name, method));
}

/** Whether the application imports `ScheduleModule.forRoot()`, which adds the explorer that finds scheduled methods. */
export function hasScheduler(modules: ModulesContainer): boolean {
  return providersWith('lookupSchedulers', modules).length > 0;
}

/** Whether the application has a version of `@nestjs/schedule` that {@link filterTicks} can't patch. */
export function hasUnknownScheduler(modules: ModulesContainer): boolean {
  const hasExplorer = providersOf(modules).some(({ name }) => name === 'ScheduleExplorer');
  return (hasExplorer || providersWith('getCronJobs', modules).length > 0) && !hasScheduler(modules);
}

/** Names the internals of `@nestjs/schedule` that the library needs to tell when a method is due, and that the installed version lacks. */
export function missingSchedulerMembers(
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
 * Patches the scheduler, so that each scheduled call of a method first passes through the function that `filterOf` returns for the method.
 * That function decides whether this process runs the call.
 *
 * Nest may not have created the explorer yet, so the patch goes on the explorer's class. All applications in the process share that class,
 * and so they must all pass the same `filterOf`.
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
      return lookUp({ [key]: wrapWithFilter(filter, instance, key) }, key);
    });
  }
}

const tickSources = processGlobal(
  'scheduled-methods',
  () => new WeakMap<object, Readonly<Record<string | symbol, TickSource>>>(),
);

/** The current schedule of a method that {@link filterTicks} has wrapped. Undefined if no scheduler has registered the method. */
export function scheduleOf(
  modules: ModulesContainer,
  instance: object,
  propertyKey: string | symbol,
): Schedule | undefined {
  return tickSources.get(instance)?.[propertyKey]?.schedule(modules);
}

/**
 * Builds the function that the scheduler gets in place of a method. The function has the method's metadata, and lets `filter` decide
 * whether the method runs.
 */
function wrapWithFilter(filter: TickFilter, instance: object, propertyKey: string): Method {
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
  const ticks: TickSource = isCron(method) ? cronTickSource(scheduled) : intervalTickSource(scheduled);
  tickSources.set(instance, { ...tickSources.get(instance), [propertyKey]: ticks });
  return scheduled;
}

/** Whether the scheduler runs a method by its `@Cron`. If the method has `@Interval` too, the scheduler uses the upper decorator. */
function isCron(method: Method): boolean {
  if (!Reflect.hasMetadata(CRON, method)) return false;
  return (
    !Reflect.hasMetadata(INTERVAL, method) || Reflect.getMetadata('SCHEDULER_TYPE', method) === CRON_TYPE
  );
}

/** The value of `SchedulerType.CRON` in `@nestjs/schedule`. */
const CRON_TYPE = 1;

/**
 * Creates the object that tells when a method with `@Interval` is due. An unnamed job gets a random name, so that the library can look the
 * job up in the scheduler's registry and see whether the application has deleted it.
 */
function intervalTickSource(scheduled: Method): TickSource {
  const { timeout } = (Reflect.getMetadata(INTERVAL, scheduled) ?? {}) as { readonly timeout?: unknown };
  // Like `setInterval`, treat an invalid period, or one below 1 ms, as 1 ms.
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

/** How late the scheduler's timer for `initialDelay` may fire. */
const MAX_TIMER_LAG_MS = 500;

/**
 * Creates the object that tells when a method with `@Cron` is due. The application can change a job's time with `setTime()`, so the times
 * come from the running job and not from the decorator. An unnamed job gets a random name, so that the library can find the job in the
 * scheduler's registry.
 */
function cronTickSource(scheduled: Method): TickSource {
  const options = Reflect.getMetadata(CRON, scheduled) as CronOptions;
  const name = options.name || randomUUID();
  Reflect.defineMetadata(CRON, { ...options, name }, scheduled);
  const seen = new WeakSet<Date>();
  // If an application imports the scheduler twice, there are two jobs with this name.
  const jobsIn = (modules: ModulesContainer): readonly CronJob[] =>
    registriesOf(modules).flatMap((registry) => registry.getCronJobs().get(name) ?? []);
  let jobs: readonly CronJob[] = [];
  const now: CurrentTickReader = async (modules) => {
    // A job that is due at the moment it starts fires before the scheduler has registered it. Let the registration happen first.
    await Promise.resolve();
    jobs = jobsIn(modules);
    const [fired] = jobs
      .map((job) => ({ job, firing: job.lastDate() }))
      .flatMap(({ job, firing }) => (firing && !seen.has(firing) ? [{ job, firing }] : []))
      .sort((one, other) => other.firing.getTime() - one.firing.getTime());
    if (fired === undefined) return 'manual';
    // Marks this firing of the timer as handled. If the method is called again before the next firing, that call must be a manual
    // `fireOnTick()`. The mark is set in a microtask, because a job that has missed a scheduled time fires twice in a row with the same
    // date, and both calls are scheduled ones.
    queueMicrotask(() => seen.add(fired.firing));
    return tickOf(fired.job, fired.firing.getTime()) ?? 'no tick';
  };
  // Runs when the job's method has ended. With `waitForCompletion`, the timer keeps firing while the method runs, but doesn't call the
  // method. Mark the timer's last firing as handled, or a later manual `fireOnTick()` would be mistaken for that scheduled firing.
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

/**
 * Builds the `Timetable`, which tells when a cron job is due. Returns undefined if the cron expression never matches, such as 30 February.
 * Only a job that isn't started can have such an expression.
 */
function timetableOf(job: CronJob): Timetable | undefined {
  try {
    return cronTimetable(job);
  } catch {
    return undefined;
  }
}

/** Whether a cron job is started. A job for a single date stops itself when it fires, and still counts as started after that. */
function isOn(job: CronJob): boolean {
  const { realDate, source } = job.cronTime;
  return (
    (job.isActive ?? job.running) === true || (realDate === true && Number(job.lastDate()) >= Number(source))
  );
}

const registries = new WeakMap<ModulesContainer, readonly Provider[]>();

/** The application's `SchedulerRegistry` instances. The search is cached, because each job checks its schedule every second. */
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

/** Finds the providers whose class has the given method. The class name is no help, because a bundler may rename classes. */
function providersWith(
  method: keyof Explorer | keyof Registry,
  modules: ModulesContainer,
): readonly Provider[] {
  return providersOf(modules).filter(
    ({ metatype }) => typeof metatype === 'function' && method in Object(metatype.prototype),
  );
}
