/**
 * `oncePerTick`. Before the scheduler calls such a job, its process claims the tick: it takes the lock `@tick:<at>-<until>:<key>`
 * with a long `holdAtLeast`, and releases it at once. Only the process that got it calls the method, which takes its ordinary key.
 *
 * - The claim is complete before the run, so a run that throws or crashes is not repeated.
 * - The claim comes before the key. Otherwise a server with an old tick could hold the key just when a new tick needs it.
 */
import { createHash } from 'node:crypto';
import { setImmediate as nextTurn } from 'node:timers/promises';
import type { ModulesContainer } from '@nestjs/core';
import { missingMembersText } from '../../contracts/private-members.js';
import type { LockExecutor } from '../../core/calls/lock-executor.js';
import { LONGEST_TIMER, resolveLockOptions, type LockDefaults } from '../../contracts/lock-call-options.js';
import { LockBusyError, LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import { eventOf, type LockEvents } from '../../contracts/lock-events.js';
import { checkKey, MAX_KEY_BYTES, withLowerCaseUuids } from '../../contracts/lock-key.js';
import type { LockStrategyProvider } from '../../core/lock-strategy.provider.js';
import { sharedByAllVersions } from '../../contracts/shared-by-copies.js';
import { isOverridden, tickKeyOf } from '../../core/method/exclusive-job.decorator.js';
import { hostOf, type Host, type LockedMethod } from '../../core/method/lock-host.js';
import { classOf, methodsOf, providedBy } from '../module/locked-methods.js';
import {
  filterTicks,
  hasScheduler,
  hasUnknownScheduler,
  isScheduled,
  missingForTicks,
  type TickFilter,
  type Tick,
} from './nest-schedule.js';

/** How long a tick stays claimed after the next one is due: the most by which a server's clock may be late. */
const MAX_LATENESS_MS = 600_000;

/** The parts of an application that its jobs need. */
export interface JobApplication {
  readonly modules: ModulesContainer;
  readonly host: Host;
  readonly strategies: LockStrategyProvider;
  readonly events: LockEvents;
  readonly defaults: LockDefaults | undefined;
  readonly executor: LockExecutor;
  readonly claims: OpenClaims;
}

/** The claims that are under way. The shut-down waits for them, because no other server runs a tick that this one has claimed. */
export class OpenClaims {
  isClosed = false;
  private readonly open = new Set<Promise<unknown>>();

  track<T>(claiming: Promise<T>): Promise<T> {
    const forget = (): boolean => this.open.delete(claiming);
    this.open.add(claiming);
    claiming.then(forget, forget);
    return claiming;
  }

  /** Refuses further claims. Resolves when the methods of the last ones have been called. */
  async close(): Promise<void> {
    this.isClosed = true;
    if (this.open.size === 0) return;
    await Promise.allSettled(this.open);
    await nextTurn();
  }
}

const applications = sharedByAllVersions('job-applications', () => new WeakMap<Host, JobApplication>());

/** Must be called before the hooks `onModuleInit`, in which the scheduler finds its methods. */
export function claimTicks(application: JobApplication): void {
  applications.set(application.host, application);
  filterTicks(application.modules, filterOf);
}

/**
 * Returns warnings of scheduled methods that can run twice in a tick, and one for all jobs with `oncePerTick` that never run.
 *
 * @throws {LockConfigurationError} `oncePerTick` can't work for a method.
 */
export function checkJobs({ modules, defaults }: JobApplication): readonly string[] {
  const warnings = new Set<string>();
  const tickJobs = new Set<string>();
  for (const instance of providedBy(modules)) {
    // The scheduler itself warns of providers that are made per request.
    if (typeof instance === 'function') continue;
    for (const { label, propertyKey, options } of methodsOf(classOf(instance))) {
      if (tickKeyOf(instance, propertyKey) !== undefined) {
        if (!isScheduled(instance, propertyKey) && !isOverridden(instance, propertyKey))
          throw noSchedule(label);
        if (hasUnknownScheduler(modules)) throw unknownScheduler(label);
        if (!isScheduled(instance, propertyKey)) continue;
        tickJobs.add(label);
        const missing = hasScheduler(modules) ? missingForTicks(modules, instance, propertyKey) : [];
        if (missing.length > 0) warnings.add(missesTicks(label, missing));
      } else if (isScheduled(instance, propertyKey)) {
        const isMeant = (options.holdAtLeast ?? defaults?.holdAtLeast) !== undefined;
        if (!isMeant && resolveLockOptions(options).limit === undefined) warnings.add(mayRunTwice(label));
      }
    }
  }
  if (tickJobs.size > 0 && !hasScheduler(modules)) warnings.add(noScheduler([...tickJobs]));
  return [...warnings];
}

function filterOf(instance: object, propertyKey: string): TickFilter | undefined {
  // The scheduler also looks at providers that are strings or numbers.
  const key = tickKeyOf(Object(instance) as object, propertyKey);
  const method = key && methodsOf(classOf(instance)).find((each) => each.propertyKey === propertyKey);
  if (key === undefined || method === undefined) return undefined;
  return async (tickNow, args) => {
    const application = applications.get(hostOf(instance, method.label));
    const tick = application && (await tickNow(application.modules));
    if (application === undefined || tick === undefined) return true;
    const keys =
      (method.options.normalize && key.resolveNormal?.(instance, args)) || key.resolve(instance, args);
    // Another server can still run it.
    if (application.claims.isClosed) return false;
    return application.claims.track(claim(application, { ...method, template: key.template }, keys, tick));
  };
}

/** Resolves to whether this process runs the tick. */
async function claim(
  { strategies, events, defaults, executor }: JobApplication,
  job: LockedMethod & { readonly template: string | undefined },
  keys: readonly string[],
  { at, until }: Tick,
): Promise<boolean> {
  const { strategy, ttl, whenUnavailable } = resolveLockOptions(job.options, defaults);
  const sorted = [...new Set(keys)].sort();
  sorted.forEach(checkKey);
  const [first] = sorted;
  // The call itself says what is wrong.
  if (first === undefined) return true;
  const event = eventOf(job, first, strategies.nameFor(first, strategy));
  const key = tickKey(`${at}-${until}`, withLowerCaseUuids(sorted.join(' ')));
  const holdAtLeast = Math.min(until - at + MAX_LATENESS_MS, LONGEST_TIMER);
  try {
    const lease = await strategies.get(event.strategy).acquire({ key, waitTime: 0, ttl, holdAtLeast });
    try {
      await lease.transaction?.commit();
    } finally {
      // The claim stands without it.
      await lease.release().catch(() => undefined);
    }
    return true;
  } catch (error) {
    if (error instanceof LockBusyError) {
      executor.calls.ranElsewhere(event);
      events.emit('skipped', event);
      return false;
    }
    if (!(error instanceof LockUnavailableError)) throw error;
    if (whenUnavailable === 'run') return true;
    events.emit('unavailable', { ...event, error, running: false });
    throw error;
  }
}

/** The span tells apart an hourly and a daily job of one key. A key that is too long with it is replaced by its digest. */
function tickKey(span: string, key: string): string {
  const whole = `@tick:${span}:${key}`;
  if (Buffer.byteLength(whole) <= MAX_KEY_BYTES) return whole;
  return `@tick:${span}:${createHash('sha256').update(key).digest('hex')}`;
}

function mayRunTwice(label: string): string {
  return (
    `${label} is scheduled, and can run once per server in each tick, because its lock is free again when a run ends. ` +
    'Use @ExclusiveJob(key, { oncePerTick: true }). If every server may run it, set holdAtLeast: 0.'
  );
}

function missesTicks(label: string, missing: readonly string[]): string {
  const loss = `oncePerTick doesn't work, so ${label} can run on every server in one tick. Set holdAtLeast.`;
  return missingMembersText('@nestjs/schedule', missing, loss);
}

function noScheduler(labels: readonly string[]): string {
  return (
    `No scheduler runs ${labels.join(', ')} in this application, because it doesn't import ScheduleModule.forRoot(). ` +
    'Import it, unless only other processes should run these jobs.'
  );
}

function noSchedule(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has oncePerTick, but no @Cron or @Interval to read its ticks from. Add one of them. ` +
      'For a job that you add to SchedulerRegistry, change the time of a @Cron with setTime(), or use holdAtLeast.',
  );
}

function unknownScheduler(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has oncePerTick, which can't read this version of @nestjs/schedule. Use version 3 to 12, or holdAtLeast.`,
  );
}
