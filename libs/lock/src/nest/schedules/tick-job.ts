/**
 * One method with `oncePerTick` in one process: it claims each tick that fires, and runs those that it gets. If its strategy keeps
 * records, `job-recorder.ts` writes the job's record, and `tick-review.ts` catches up missed ticks.
 */
import { hostname } from 'node:os';
import { Logger } from '@nestjs/common';
import type { ModulesContainer } from '@nestjs/core';
import type { OwnJob } from '../../contracts/job-record.js';
import { jobStoreOf } from '../../contracts/job-store.js';
import {
  LONGEST_TIMER,
  resolveLockOptions,
  type LockDefaults,
  type ResolvedLockOptions,
} from '../../contracts/lock-call-options.js';
import { LockUnavailableError } from '../../contracts/lock-error.js';
import { eventOf, type LockEvent, type LockEvents } from '../../contracts/lock-events.js';
import { checkKey, withLowerCaseUuids } from '../../contracts/lock-key.js';
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import type { LockExecutor } from '../../core/calls/lock-executor.js';
import { OVERDUE_AFTER_MS } from '../../core/jobs/job-status.js';
import type { Due, Tick } from '../../core/jobs/tick.js';
import type { LockStrategyProvider } from '../../core/lock-strategy.provider.js';
import type { LockedMethod } from '../../core/method/lock-host.js';
import type { MethodKey } from '../../core/method/method-key.js';
import { duration } from '../../observe/watch/words.js';
import { JobRecorder } from './job-recorder.js';
import { nextTickOf, scheduleOf, type Schedule } from './nest-schedule.js';
import { claimTick, isClaimKept, type OpenClaims } from './tick-claims.js';
import { TickReview } from './tick-review.js';

/** The parts of an application that its jobs need. */
export interface JobParts {
  readonly modules: ModulesContainer;
  readonly strategies: LockStrategyProvider;
  readonly events: LockEvents;
  readonly defaults: LockDefaults | undefined;
  readonly executor: LockExecutor;
  readonly claims: OpenClaims;
}

export interface JobMethod extends LockedMethod {
  readonly instance: object;
  readonly key: MethodKey;
  /** In milliseconds. */
  readonly catchUp: number | undefined;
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
  readonly event: LockEvent;
  readonly strategy: LockStrategy;
  /** Absent if the strategy keeps no records. */
  readonly recorder?: JobRecorder;
  /** Absent without `catchUp`. */
  readonly review?: TickReview;
}

export class TickJob {
  readonly options: ResolvedLockOptions;
  private target: Target | undefined;
  private hasStarted = false;

  /** @param all - the jobs of the application */
  constructor(
    private readonly app: JobParts,
    readonly method: JobMethod,
    private readonly all: () => readonly TickJob[],
  ) {
    this.options = resolveLockOptions(method.options, app.defaults);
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
      this.tryTarget()?.event.strategy ??
      strategies.nameFor(this.method.resources[0] ?? '', this.options.strategy);
    return { strategy, keepsRecords: jobStoreOf(strategies.get(strategy)) !== undefined };
  }

  /** Its present keys. Undefined if they can't be made yet: a tick then reports the error. */
  tryTarget(): Target | undefined {
    try {
      return this.targetOf([]);
    } catch {
      return undefined;
    }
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

  /** Calls the method if this process gets the tick. */
  async fire(tick: Tick | TestTick, args: readonly unknown[], call: () => unknown): Promise<void> {
    const target = this.targetOf(args);
    // Another server can still run it.
    if (this.app.claims.isClosed) return;
    // The call itself says what is wrong.
    if (target === undefined) return void (await call());
    this.look();
    if ('isTest' in tick && tick.late !== undefined && !(await target.review?.wouldCatchUp(tick.late)))
      return;
    try {
      await this.claimAndRun(target, tick, this.claimOnTime(target, tick), call);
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

  private targetOf(args: readonly unknown[]): Target | undefined {
    const { instance, key: methodKey, options } = this.method;
    const given =
      (options.normalize && methodKey.resolveNormal?.(instance, args)) || methodKey.resolve(instance, args);
    const keys = [...new Set(given)].sort();
    keys.forEach(checkKey);
    const [first] = keys;
    if (first === undefined) return undefined;
    const { strategies } = this.app;
    const key = withLowerCaseUuids(keys.join(' '));
    const name = strategies.nameFor(first, this.options.strategy);
    const old = this.target;
    if (old?.key === key && old.event.strategy === name) return old;
    old?.review?.stop();
    void old?.recorder?.forget();
    const event = eventOf({ ...this.method, template: methodKey.template }, first, name);
    return (this.target = this.withRecord({ key, event, strategy: strategies.get(name) }, keys));
  }

  private withRecord(bare: Target, keys: readonly string[]): Target {
    const { key, event, strategy } = bare;
    const store = jobStoreOf(strategy);
    if (store === undefined) return bare;
    const recorder = new JobRecorder(store, {
      key,
      label: event.label,
      strategy: event.strategy,
      ttl: this.options.ttl,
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
      keys,
      catchUp,
      isCurrent: () => !this.app.claims.isClosed && this.tryTarget() === target,
      runLate: (due) => this.runLate(target, due),
    });
    const target: Target = { ...bare, recorder, review };
    return target;
  }

  /** Resolves to whether this process runs the tick. */
  private async claimOnTime(target: Target, tick: Tick | TestTick): Promise<boolean> {
    const { events, executor, claims } = this.app;
    const { event } = target;
    const { whenUnavailable } = this.options;
    try {
      // The application of an older copy of this package has no signal that would end the retries.
      if (await this.claim(target, tick, whenUnavailable !== 'run' && 'signal' in claims)) return true;
      executor.calls.ranElsewhere(event);
      events.emit('skipped', event);
      if (!('isTest' in tick)) target.review?.afterSkip(tick);
      return false;
    } catch (error) {
      if (!(error instanceof LockUnavailableError)) throw error;
      if (whenUnavailable === 'run') return true;
      events.emit('unavailable', { ...event, error, running: false });
      if (!('isTest' in tick)) target.review?.start();
      throw error;
    }
  }

  private claim({ strategy, key }: Target, tick: Tick, retries: boolean): Promise<boolean> {
    return claimTick({ strategy, key, tick, ttl: this.options.ttl, retries, signal: this.app.claims.signal });
  }

  /** The shut-down waits until the method has been called. */
  private async claimAndRun(
    target: Target,
    tick: Tick | TestTick,
    claiming: Promise<boolean>,
    call: () => unknown,
  ): Promise<void> {
    const begin = async (): Promise<(() => unknown) | undefined> => {
      if (!(await claiming)) return undefined;
      const at = 'isTest' in tick ? undefined : tick.at;
      // `holdAtMost` ends the lock of a run that hangs, so the record shows that run as interrupted.
      const next =
        at === undefined || this.options.holdAtMost !== undefined ? null : nextTickOf(this.schedule, at);
      const overdueAt = next === null ? undefined : next.at + OVERDUE_AFTER_MS;
      const run = await target.recorder?.begin(at, overdueAt);
      return async () => {
        const warning = this.planWarning(at, overdueAt);
        try {
          await (run === undefined ? call() : run.run(call));
        } finally {
          clearTimeout(warning);
        }
      };
    };
    const start = await this.app.claims.track(begin());
    await start?.();
  }

  /** Warns once of a run that may hang. By a timer, because with `waitForCompletion` the scheduler fires no further tick. */
  private planWarning(tick: number | undefined, overdueAt: number | undefined): NodeJS.Timeout | undefined {
    const startedAt = Date.now();
    const limit = overdueAt === undefined ? this.options.holdAtMost : overdueAt - startedAt;
    if (tick === undefined || limit === undefined) return undefined;
    const verdict =
      overdueAt === undefined
        ? "That is the job's holdAtMost."
        : 'The job is overdue, and skips its ticks until the run ends. If runs may outlast ticks, set holdAtMost: then only that limit counts.';
    const warn = (): void =>
      new Logger('DistributedLock').warn(
        `${this.method.label} is still running its tick of ${new Date(tick).toISOString()} on ${hostname()} (process ${process.pid}), ` +
          `after ${duration(Date.now() - startedAt)}. ${verdict} holdAtMost ends the lock, so it must be far above the longest run.`,
      );
    return setTimeout(warn, Math.min(limit, LONGEST_TIMER)).unref();
  }

  /** Resolves to whether this process has got the tick. It logs the error of the run, as the scheduler does. */
  private async runLate(target: Target, { at, tick }: Due): Promise<boolean> {
    const { instance, propertyKey, label } = this.method;
    const logger = new Logger('DistributedLock');
    const call = async (): Promise<void> => {
      logger.log(`${label} catches up its tick of ${new Date(at).toISOString()}.`);
      await (instance as Record<string | symbol, () => unknown>)[propertyKey]();
    };
    const claiming = this.claim(target, tick, false);
    // The process may have been paused since its review.
    const isOwn = claiming.then(
      (isGranted) => isGranted && isClaimKept(tick),
      () => false,
    );
    this.claimAndRun(target, tick, isOwn, call).catch((error: unknown) => logger.error(error));
    return claiming;
  }
}
