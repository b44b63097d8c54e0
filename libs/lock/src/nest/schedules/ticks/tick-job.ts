/**
 * One job with ticks in one process. Every server's scheduler fires each tick, so the job claims the tick in the store, and runs
 * only if it gets the claim. If its strategy keeps records, `job-recorder.ts` writes the job's record, and `catch-up.ts` catches up
 * missed ticks.
 */
import type { ModulesContainer } from '@nestjs/core';
import type { OwnJob } from '../../../contracts/job-record.js';
import { jobStoreOf } from '../../../contracts/internal/job-store.js';
import {
  resolveLockOptions,
  type LockDefaults,
  type ResolvedLockOptions,
} from '../../../contracts/options/lock-options.js';
import { LockBusyError, LockKeyError, LockUnavailableError } from '../../../contracts/lock-error.js';
import { eventOf, type LockEvent, type LockEvents } from '../../../contracts/lock-events.js';
import { checkKey } from '../../../contracts/keys/lock-key.js';
import { storedKey, withLowerCaseUuids } from '../../../contracts/keys/stored-key.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';
import { Logger } from '../../../utils/logger.js';
import type { LockRuntime } from '../../../core/runtime/lock-runtime.js';
import { Throttle } from '../../../utils/log-throttle.js';
import type { Due, Tick } from '../../../core/features/jobs/tick.js';
import { watchCalls } from '../../../core/features/jobs/job-call-observer.js';
import type { LockStrategyProvider } from '../../../core/execution/lock-strategy.provider.js';
import type { LockedMethod } from '../../../core/decorators/locked-method-registry.js';
import type { MethodKey } from '../../../core/decorators/method-key.js';
import { overdueTimeOf, planHangWarning } from './hang-warning.js';
import { JobRecorder } from './job-recorder.js';
import { nextTickOf, scheduleOf, type Schedule } from '../cron/nest-schedule.js';
import type { Claimant, SharedTicks } from './tick-collision-check.js';
import { claimTick, isClaimKept, isGracePeriod, TickRetries, type OpenClaims } from './tick-claims.js';
import { TickReview } from './catch-up.js';

/** The parts of an application that its jobs need. */
export interface JobParts {
  readonly modules: ModulesContainer;
  readonly strategies: LockStrategyProvider;
  readonly events: LockEvents;
  readonly defaults: LockDefaults | undefined;
  readonly runtime: LockRuntime;
  readonly claims: OpenClaims;
}

/** A job's method, with its lowest lock decorator. */
export interface JobMethod extends LockedMethod {
  readonly instance: object;
  readonly key: MethodKey;
  /** In milliseconds. */
  readonly catchUp: number | undefined;
  /** The lock of `@ExclusiveJob`. Another decorator may stand below that. */
  readonly jobLock: LockedMethod;
}

/** A tick of `fireTick`, which is none of the schedule. */
export interface TestTick extends Tick {
  readonly isTest: true;
  /** No server was up for it, and they find it this many milliseconds late. */
  readonly late?: number;
}

/** What a job locks. A key function may answer differently each time. */
interface Target {
  /** The keys in one text. */
  readonly key: string;
  readonly keys: readonly string[];
  /** The keys as the store locks them. */
  readonly locks: readonly string[];
  readonly event: LockEvent;
  readonly strategy: LockStrategy;
  /** Absent if the strategy keeps no records. */
  readonly recorder?: JobRecorder;
  /** Absent without `catchUp`. */
  readonly review?: TickReview;
}

/** A job whose next tick is at least this far away logs each tick that it skips. */
const MIN_RARE_SPAN_MS = 3_600_000;

const SKIP_WARNING_INTERVAL_MS = 60_000;

/** The watcher of a run whose strategy keeps no records wants to know only of refusals. */
const UNRECORDED = { called: (): void => undefined, entered: (): void => undefined };

export class TickJob {
  private target: Target | undefined;
  private hasStarted = false;
  private readonly skipWarnings = new Throttle(SKIP_WARNING_INTERVAL_MS);
  /** The ticks that run without their claim, by `whenUnavailable: 'run'`. Another server may run them, too. */
  private readonly unclaimed = new WeakSet<Tick>();

  /** @param all - the jobs of the application */
  constructor(
    private readonly app: JobParts,
    readonly method: JobMethod,
    private readonly all: () => readonly TickJob[],
    private readonly sharedTicks: SharedTicks,
  ) {}

  /** The options of its claims and its record. */
  get options(): ResolvedLockOptions {
    return this.optionsFor(this.firstKey);
  }

  /**
   * A tick is claimed in the store of the method's lowest decorator. That of `@ExclusiveJob` counts only if the lowest decorator's
   * would exclude no other process. Servers that choose differently would each run the tick.
   */
  private claimsByUpperLock(key: string): boolean {
    const {
      app: { strategies },
      method,
    } = this;
    const isLocal = ({ options }: LockedMethod): boolean =>
      strategies.get(strategies.nameFor(key, options.strategy)).traits.scope === 'process';
    return isLocal(method) && !isLocal(method.jobLock);
  }

  /** Undefined if no scheduler has the job. */
  get schedule(): Schedule | undefined {
    return scheduleOf(this.app.modules, this.method.instance, this.method.propertyKey);
  }

  /** What the live page shows until it has a record. Undefined if no scheduler has it. */
  get summary(): OwnJob | undefined {
    const { target, schedule } = this;
    if (target === undefined || schedule === undefined) return undefined;
    const { label, strategy } = target.event;
    return { key: target.key, label, strategy, schedule: schedule.timetable.text };
  }

  /** The name of its strategy. If its keys can't be made yet, that of its key's first segment. */
  home(): { readonly strategy: string; readonly keepsRecords: boolean } {
    const { strategies } = this.app;
    const strategy =
      this.tryTarget()?.event.strategy ?? strategies.nameFor(this.firstKey, this.options.strategy);
    return { strategy, keepsRecords: jobStoreOf(strategies.get(strategy)) !== undefined };
  }

  /** Its present keys. Undefined if they can't be made yet: a tick then reports the error. */
  tryTarget(): Target | undefined {
    try {
      return this.targetOf(this.method.key.resolve(this.method.instance, []));
    } catch {
      return undefined;
    }
  }

  /** Undefined if its keys can't be made yet. */
  claimant(): Claimant | undefined {
    const target = this.tryTarget();
    return target && this.claimantOf(target);
  }

  /** Called when the application has started, and has set its schedules. */
  start(): void {
    this.hasStarted = true;
    this.look();
  }

  /** Looks for a change of the schedule. */
  look(): void {
    if (!this.hasStarted || this.app.claims.isClosed) return;
    if (!this.target?.recorder?.noteSchedule()) return;
    // A late run waits for the cron's `initialDelay`, too.
    this.target.review?.start(Math.max(0, (this.schedule?.startsAt ?? 0) - Date.now()));
  }

  /**
   * Calls the method if this process gets the tick.
   *
   * `@nestjs/schedule` logs the error if this rejects. A direct call or `fireOnTick()` is no tick: it takes the lock, but isn't recorded.
   */
  async fire(tick: Tick | TestTick, args: readonly unknown[], call: () => unknown): Promise<void> {
    const target = this.targetOf(this.keysOfTick(args));
    // Another server can still run it.
    if (this.app.claims.isClosed) return;
    if (target === undefined) return void (await call());
    this.look();
    // A late tick of `fireTick` runs only if `catchUp` allows that, and the job wasn't stopped.
    if ('isTest' in tick && tick.late !== undefined && !(await target.review?.wouldCatchUp(tick.late)))
      return;
    this.sharedTicks.noteFiring(this.claimantOf(target), tick);
    const retries = this.retriesOf(tick);
    try {
      await this.claimAndRun(target, tick, this.claimOnTime(target, tick, retries), call, retries);
    } finally {
      if ('isTest' in tick) await this.flush();
    }
  }

  /** Resolves when the record has what this process knows, or after a second. */
  async flush(): Promise<void> {
    await this.target?.recorder?.flush();
  }

  /** Writes the last events. */
  async close(): Promise<void> {
    this.target?.review?.stop();
    await this.target?.recorder?.close();
  }

  private claimantOf({ key, locks, event: { strategy } }: Target): Claimant {
    const { method, app } = this;
    const { waitTime, holdAtLeast } = resolveLockOptions(method.jobLock.options, app.defaults);
    return { method, key, locks, strategy, waits: waitTime > holdAtLeast };
  }

  /** Only its first segment, until the keys can be made. */
  private get firstKey(): string {
    return this.target?.keys[0] ?? this.method.resources[0] ?? '';
  }

  private optionsFor(key: string): ResolvedLockOptions {
    const { app, method } = this;
    const upper = method.jobLock;
    const [chosen, other] = this.claimsByUpperLock(key) ? [upper, method] : [method, upper];
    const options = resolveLockOptions(chosen.options, app.defaults);
    if (method.catchUp === undefined || options.whenUnavailable !== 'run') return options;
    // `catchUp` needs every claim, even if one of the two locks may be left out.
    return { ...options, whenUnavailable: resolveLockOptions(other.options, app.defaults).whenUnavailable };
  }

  /**
   * A decorator above the lock may supply the key's values, as for each tenant. The tick is then claimed by the key as it is written.
   * With `holdAtLeast` it isn't claimed: that keeps the others out per key, and servers may have different tenants.
   */
  private keysOfTick(args: readonly unknown[]): readonly string[] {
    const { instance, key, label, catchUp, jobLock } = this.method;
    try {
      return key.resolve(instance, args);
    } catch (cause) {
      if (catchUp !== undefined) throw noKeyToCatchUp(label, cause);
      const { holdAtLeast, waitTime } = resolveLockOptions(jobLock.options, this.app.defaults);
      return holdAtLeast > waitTime ? [] : [key.template ?? label];
    }
  }

  private targetOf(typed: readonly string[]): Target | undefined {
    const { key: methodKey, options, jobLock } = this.method;
    // Claims and records are stored data. They have a key as it was typed, unless a placeholder fills it under a written `normalize: true`.
    const isNormal = options.normalize === true && methodKey.template?.includes('<') === true;
    const given = typed.map((each) => (isNormal ? storedKey(each, options) : each));
    const keys = [...new Set(given)].sort();
    keys.forEach(checkKey);
    const [first] = keys;
    if (first === undefined) return undefined;
    const { strategies } = this.app;
    const key = withLowerCaseUuids(keys.join(' '));
    const name = strategies.nameFor(first, this.optionsFor(first).strategy);
    const old = this.target;
    if (old?.key === key && old.event.strategy === name) return old;
    old?.review?.stop();
    void old?.recorder?.forget();
    const event = eventOf({ ...this.method, template: methodKey.template }, first, name);
    const locks = keys.map((each) => storedKey(each, resolveLockOptions(jobLock.options, this.app.defaults)));
    return (this.target = this.withRecord({ key, keys, locks, event, strategy: strategies.get(name) }));
  }

  private withRecord(bare: Target): Target {
    const { key, keys, locks, event, strategy } = bare;
    const store = jobStoreOf(strategy);
    if (store === undefined) return bare;
    const recorder = new JobRecorder(store, {
      key,
      label: event.label,
      strategy: event.strategy,
      ttl: this.optionsFor(keys[0]).ttl,
      schedule: () => this.schedule,
      siblings: () =>
        this.all()
          .filter((other) => other !== this && other.target?.key === key)
          .flatMap((other) => other.target?.recorder?.scheduleText ?? []),
    });
    const { catchUp } = this.method;
    if (catchUp === undefined) return { ...bare, recorder };
    const review = new TickReview(recorder, {
      strategy,
      keys: locks,
      catchUp,
      isCurrent: () => !this.app.claims.isClosed && this.tryTarget() === target,
      runLate: (due) => this.runLate(target, due),
    });
    const target: Target = { ...bare, recorder, review };
    return target;
  }

  /** Resolves to whether this process runs the tick. */
  private async claimOnTime(target: Target, tick: Tick | TestTick, retries: TickRetries): Promise<boolean> {
    const { events, runtime } = this.app;
    const { event } = target;
    const { whenUnavailable } = this.options;
    try {
      if (await this.claim(target, tick, retries)) return true;
      runtime.calls.ranElsewhere(event);
      events.emit('skipped', event);
      if (!('isTest' in tick)) target.review?.afterSkip(tick);
      return false;
    } catch (error) {
      const isUnavailable = error instanceof LockUnavailableError;
      if (!isUnavailable && !isGracePeriod(error)) throw error;
      if (isUnavailable && whenUnavailable === 'run') {
        this.unclaimed.add(tick);
        return true;
      }
      this.warnOfLostTick(tick, error);
      if (isUnavailable) events.emit('unavailable', { ...event, error, running: false });
      else events.emit('skipped', event);
      if (!('isTest' in tick)) target.review?.start();
      if (isUnavailable) throw error;
      return false;
    }
  }

  private claim({ strategy, key }: Target, tick: Tick, retries?: TickRetries): Promise<boolean> {
    const { ttl, whenUnavailable } = this.options;
    return claimTick({ strategy, key, tick, ttl, retries, waitsForStore: whenUnavailable !== 'run' });
  }

  private retriesOf(tick: Tick): TickRetries {
    return new TickRetries(tick, this.app.claims.signal);
  }

  /** The shut-down waits until the method has been called. */
  private async claimAndRun(
    target: Target,
    tick: Tick | TestTick,
    claiming: Promise<boolean>,
    call: () => unknown,
    retries = this.retriesOf(tick),
  ): Promise<void> {
    const begin = async (): Promise<(() => unknown) | undefined> => {
      if (!(await claiming)) return undefined;
      const {
        method: { label },
        options: { holdAtMost },
        schedule,
      } = this;
      // A tick of `fireTick` is none of the schedule, so its record shows the time of that call as its `tick`.
      const timed = 'isTest' in tick ? undefined : { label, tick: tick.at, schedule, holdAtMost };
      const overdueAt = timed && overdueTimeOf(timed);
      // This creates the job's record again if it was deleted, as the start of a server does.
      const run = await target.recorder?.begin(timed?.tick, overdueAt);
      return async () => {
        const warning = timed && planHangWarning(timed, overdueAt);
        const asksAgain = (refusal: unknown): Promise<boolean> =>
          this.asksAgain(refusal, target, tick, retries);
        try {
          await (run === undefined
            ? watchCalls({ ...UNRECORDED, label, asksAgain }, call)
            : run.run(call, asksAgain));
        } finally {
          clearTimeout(warning);
        }
      };
    };
    const start = await this.app.claims.track(begin());
    await start?.();
  }

  /** The job's key can be in a grace period after the claim was granted, for example on another node of a Cluster. */
  private async asksAgain(
    refusal: unknown,
    target: Target,
    tick: Tick,
    retries: TickRetries,
  ): Promise<boolean> {
    if (!isGracePeriod(refusal)) {
      if (refusal instanceof LockBusyError) this.warnOfSkip(target, tick, refusal);
      return false;
    }
    if (await retries.next()) return true;
    this.warnOfLostTick(tick, refusal);
    return false;
  }

  /**
   * No other server runs a tick that this one has claimed. A frequent job stays quiet, because it skips on purpose: it outlasts its
   * tick, or makes way for rarer work. But a job of the same key that is at least as frequent can take each of its ticks.
   *
   * A skipped tick is not run later, even with `waitForCompletion`.
   */
  private warnOfSkip({ locks, strategy }: Target, tick: Tick, { key }: LockBusyError): void {
    const isRival = (job: TickJob): boolean => {
      const { target, schedule } = job;
      if (job === this || target?.strategy !== strategy || schedule?.isOn !== true) return false;
      const next = target.locks.some((each) => locks.includes(each)) ? nextTickOf(schedule, tick.at) : null;
      return next !== null && spanOf(next.tick) <= spanOf(tick);
    };
    if (this.unclaimed.has(tick) || (spanOf(tick) < MIN_RARE_SPAN_MS && !this.all().some(isRival))) return;
    const { label } = this.method;
    if (!this.skipWarnings.allows(label)) return;
    new Logger('DistributedLock').warn(
      `${label} skips its tick of ${new Date(tick.at).toISOString()}, because "${key}" is held, and no other server runs that tick. ` +
        'To let the job wait, give it a waitTime above the longest time for which that key is held.',
    );
  }

  private warnOfLostTick({ at }: Tick, refusal: unknown): void {
    const why = isGracePeriod(refusal)
      ? 'has restarted or lost data, and keeps locks closed for a grace period'
      : 'is unavailable';
    new Logger('DistributedLock').warn(
      `${this.method.label} gives up its tick of ${new Date(at).toISOString()} for "${this.target?.key}", because the lock store ${why}. ` +
        'The tick may have run on no server: see docs/edge-cases/jobs.md.',
    );
  }

  /** Resolves to whether this process has got the tick. It logs the error of the run, as the scheduler does. */
  private async runLate(target: Target, { at, tick }: Due): Promise<boolean> {
    const { instance, propertyKey, label } = this.method;
    const logger = new Logger('DistributedLock');
    const call = async (): Promise<void> => {
      logger.log(`${label} catches up its tick of ${new Date(at).toISOString()}.`);
      await (instance as Record<string | symbol, () => unknown>)[propertyKey]();
    };
    const claiming = this.claim(target, tick);
    // The process may have been paused since its review.
    const isOwn = claiming.then(
      (isGranted) => isGranted && isClaimKept(tick),
      () => false,
    );
    this.claimAndRun(target, tick, isOwn, call).catch((error: unknown) => logger.error(error));
    return claiming;
  }
}

function noKeyToCatchUp(label: string, cause: unknown): LockKeyError {
  return new LockKeyError(
    `${label} has catchUp, which needs its key before the call. If a decorator above it supplies the values, remove catchUp. ${String(cause)}`,
    { cause },
  );
}

/** Milliseconds until the next tick. A job that runs once has none. */
function spanOf({ at, until }: Tick): number {
  return until - at || Infinity;
}
