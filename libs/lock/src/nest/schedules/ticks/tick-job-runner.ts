/**
 * Runs a scheduled job on only one server for each scheduled time (each tick). Every server's scheduler fires at that time, so the job
 * first claims the tick: it takes a lock that is named after the time. The job calls its method only if it gets that lock. If the job's
 * strategy can store job records, `job-recorder.ts` writes the job's status to the store, and `missed-tick-catch-up.ts` starts missed runs
 * late.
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
import { LogThrottle } from '../../../utils/log-throttle.js';
import type { Due, Tick } from '../../../core/features/jobs/tick.js';
import { watchCalls } from '../../../core/features/jobs/job-call-observer.js';
import type { LockStrategyProvider } from '../../../core/execution/lock-strategy.provider.js';
import type { LockedMethod } from '../../../core/decorators/locked-method-registry.js';
import type { MethodKey } from '../../../core/decorators/method-key.js';
import { overdueTimeOf, scheduleHangWarning } from './hang-warning.js';
import { JobRecorder } from './job-recorder.js';
import { nextTickOf, scheduleOf, type Schedule } from '../cron/nest-schedule-adapter.js';
import type { Claimant, TickCollisionDetector } from './tick-collision-check.js';
import {
  claimTick,
  isWithinClaimLifetime,
  isGracePeriod,
  TickRetries,
  type PendingClaims,
} from './tick-claims.js';
import { TickReview } from './missed-tick-catch-up.js';

/** The parts of an application that its jobs need. */
export interface JobParts {
  readonly modules: ModulesContainer;
  readonly strategies: LockStrategyProvider;
  readonly events: LockEvents;
  readonly defaults: LockDefaults | undefined;
  readonly runtime: LockRuntime;
  readonly claims: PendingClaims;
}

/**
 * The method of a scheduled job. If the method has several lock decorators, the fields from `LockedMethod` describe the one closest to the
 * method.
 */
export interface JobMethod extends LockedMethod {
  readonly instance: object;
  readonly key: MethodKey;
  /** The option `catchUp`: by how many milliseconds a missed run may start late. */
  readonly catchUp: number | undefined;
  /** The lock of `@ExclusiveJob` itself. It is not the lowest lock if the method has another lock decorator below `@ExclusiveJob`. */
  readonly jobLock: LockedMethod;
}

/** A scheduled time that a test simulates with the helper `fireTick`. It is not part of the job's real schedule. */
export interface TestTick extends Tick {
  readonly isTest: true;
  /** Simulates a missed run: no server was up when the run was due, and the servers notice that this many milliseconds later. */
  readonly late?: number;
}

/**
 * A job's current keys, and everything that depends on them. A key function may return other keys later, and this object is then replaced.
 */
interface Target {
  /** The keys, joined into one string. */
  readonly key: string;
  readonly keys: readonly string[];
  /** The keys in the form in which the store locks them. */
  readonly locks: readonly string[];
  readonly event: LockEvent;
  readonly strategy: LockStrategy;
  /** Writes the job's runs to its status record in the store. Absent if the strategy can't store such records. */
  readonly recorder?: JobRecorder;
  /** Looks for a missed run, and starts it late. Absent if the job has no option `catchUp`. */
  readonly review?: TickReview;
}

/**
 * Decides which jobs log a warning when they skip a run because their key is held: those whose runs are at least this far apart. A more
 * frequent job usually skips on purpose.
 */
const MIN_RARE_SPAN_MS = 3_600_000;

const SKIP_WARNING_INTERVAL_MS = 60_000;

/**
 * No-op callbacks for `watchCalls`, used if the job's strategy can't store status records. There is then nothing to record about a run.
 * `watchCalls` is still needed, because it also decides whether to retry when the job's key is busy.
 */
const UNRECORDED = { called: (): void => undefined, entered: (): void => undefined };

export class TickJob {
  private target: Target | undefined;
  private hasStarted = false;
  private readonly skipWarnings = new LogThrottle(SKIP_WARNING_INTERVAL_MS);
  /**
   * The scheduled times at which this process ran the job without coordinating with other servers. That happens if the store is down and
   * the job has `whenUnavailable: 'run'`. Other servers may have run the job at those times too.
   */
  private readonly unclaimed = new WeakSet<Tick>();

  /**
   * Creates the object that runs one scheduled job in this process.
   *
   * @param allJobs - returns all jobs of the application
   */
  constructor(
    private readonly app: JobParts,
    readonly method: JobMethod,
    private readonly allJobs: () => readonly TickJob[],
    private readonly collisionDetector: TickCollisionDetector,
  ) {}

  /** The options for the lock that the job takes for each scheduled time, and for the job's status record in the store. */
  get options(): ResolvedLockOptions {
    return this.optionsFor(this.firstKey);
  }

  /**
   * Decides which strategy a job uses for the extra lock that lets only one server run each scheduled time. This matters if the method has
   * a second lock decorator below `@ExclusiveJob`. All servers must decide alike, or each of them would run the job.
   *
   * Returns false to use the lowest decorator's strategy, which is the normal case. Returns true to use the strategy of `@ExclusiveJob`, if
   * that one locks across processes and the other doesn't.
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

  /** The job's current schedule. Undefined if no scheduler has registered the job. */
  get schedule(): Schedule | undefined {
    return scheduleOf(this.app.modules, this.method.instance, this.method.propertyKey);
  }

  /**
   * What the dashboard shows of the job until the store has a status record for the job. Undefined if no scheduler has registered the job.
   */
  get summary(): OwnJob | undefined {
    const { target, schedule } = this;
    if (target === undefined || schedule === undefined) return undefined;
    const { label, strategy } = target.event;
    return { key: target.key, label, strategy, schedule: schedule.timetable.text };
  }

  /**
   * Returns the name of the job's strategy, and whether that strategy can store status records of jobs. If the job's full key can't be
   * computed yet, the start of the key selects the strategy, such as `report` in `report:<region>`.
   */
  strategyInfo(): { readonly strategy: string; readonly keepsRecords: boolean } {
    const { strategies } = this.app;
    const strategy =
      this.tryTarget()?.event.strategy ?? strategies.nameFor(this.firstKey, this.options.strategy);
    return { strategy, keepsRecords: jobStoreOf(strategies.get(strategy)) !== undefined };
  }

  /** Resolves the job's current keys. Returns undefined if that throws, because the next scheduled run will report the error. */
  tryTarget(): Target | undefined {
    try {
      return this.targetOf(this.method.key.resolve(this.method.instance, []));
    } catch {
      return undefined;
    }
  }

  /**
   * Describes the job for the check that no two jobs need the same lock at the same scheduled time. Undefined if the job's keys can't be
   * resolved yet.
   */
  claimant(): Claimant | undefined {
    const target = this.tryTarget();
    return target && this.claimantOf(target);
  }

  /** Called after the application's bootstrap hooks, in which the application may have changed the job's schedule. */
  start(): void {
    this.hasStarted = true;
    this.pollSchedule();
  }

  /** Records any change of the job's schedule. If the job has just begun to fire on a new schedule, this also looks for a missed run. */
  pollSchedule(): void {
    if (!this.hasStarted || this.app.claims.isClosed) return;
    if (!this.target?.recorder?.recordScheduleChange()) return;
    // Like a normal run, a late run must not start before the cron job's `initialDelay` is over.
    this.target.review?.start(Math.max(0, (this.schedule?.startsAt ?? 0) - Date.now()));
  }

  /**
   * Called when the scheduler fires the job. Calls the job's method if this process is the first to take the lock for this scheduled time.
   *
   * If this rejects, `@nestjs/schedule` logs the error. A direct call of the method, or one by `fireOnTick()`, doesn't come here: such a
   * call takes only the job's own lock, and isn't written to the job's status record.
   */
  async fire(tick: Tick | TestTick, args: readonly unknown[], call: () => unknown): Promise<void> {
    const target = this.targetOf(this.keysOfTick(args));
    // The application is shutting down. Don't take the lock for this scheduled time, so that another server can run the job.
    if (this.app.claims.isClosed) return;
    if (target === undefined) return void (await call());
    this.pollSchedule();
    // With the test helper `fireTick`, a test can simulate a run that was missed `tick.late` milliseconds ago. Run the job then only if its
    // option `catchUp` allows that delay, and the job hasn't been stopped.
    if ('isTest' in tick && tick.late !== undefined && !(await target.review?.wouldCatchUp(tick.late)))
      return;
    this.collisionDetector.recordFiring(this.claimantOf(target), tick);
    const retries = this.retriesOf(tick);
    try {
      await this.claimAndRun(target, tick, this.claimOnTime(target, tick, retries), call, retries);
    } finally {
      if ('isTest' in tick) await this.flush();
    }
  }

  /** Resolves when this process's pending updates are written to the job's status record in the store, or after a second at the latest. */
  async flush(): Promise<void> {
    await this.target?.recorder?.flush();
  }

  /** At shutdown, stops looking for missed runs, and writes the pending updates to the job's status record in the store. */
  async close(): Promise<void> {
    this.target?.review?.stop();
    await this.target?.recorder?.close();
  }

  private claimantOf({ key, locks, event: { strategy } }: Target): Claimant {
    const { method, app } = this;
    const { waitTime, holdAtLeast } = resolveLockOptions(method.jobLock.options, app.defaults);
    return { method, key, locks, strategy, waits: waitTime > holdAtLeast };
  }

  /** The job's first key. Until the keys have been resolved, this is only the first segment of the key. */
  private get firstKey(): string {
    return this.target?.keys[0] ?? this.method.resources[0] ?? '';
  }

  private optionsFor(key: string): ResolvedLockOptions {
    const { app, method } = this;
    const upper = method.jobLock;
    const [chosen, other] = this.claimsByUpperLock(key) ? [upper, method] : [method, upper];
    const options = resolveLockOptions(chosen.options, app.defaults);
    if (method.catchUp === undefined || options.whenUnavailable !== 'run') return options;
    // With `whenUnavailable: 'run'`, the job runs even while the store is down, and the store has no trace of that run. The job's option
    // `catchUp`, which makes up for missed runs, would later repeat the run. Because of that risk, a method with two lock decorators runs
    // during an outage only if both have `whenUnavailable: 'run'`.
    return { ...options, whenUnavailable: resolveLockOptions(other.options, app.defaults).whenUnavailable };
  }

  /**
   * Before each run, a job takes an extra lock for the scheduled time, so that only one server runs the job. This returns the keys that the
   * extra lock is named after. Normally these are the job's own keys.
   *
   * The job's keys can't be computed yet if another decorator supplies the method's arguments, for example a tenant's id. In that case:
   * - The key's template is returned, such as `report:<tenant>`.
   * - If the job has `holdAtLeast`, nothing is returned, and no extra lock is taken. That option already keeps other servers from repeating
   *   a tenant's run, and each server may have different tenants.
   */
  private keysOfTick(args: readonly unknown[]): readonly string[] {
    const { instance, key, label, catchUp, jobLock } = this.method;
    try {
      return key.resolve(instance, args);
    } catch (cause) {
      if (catchUp !== undefined) throw missingCatchUpKeyError(label, cause);
      const { holdAtLeast, waitTime } = resolveLockOptions(jobLock.options, this.app.defaults);
      return holdAtLeast > waitTime ? [] : [key.template ?? label];
    }
  }

  private targetOf(typed: readonly string[]): Target | undefined {
    const { key: methodKey, options, jobLock } = this.method;
    // Builds the key that identifies this job in the store. It names the job's status record, and the locks that mark scheduled runs as
    // taken.
    // Servers with different releases of the library must build the same key. So the key normally stays as the user wrote it. It is
    // normalized (`report:042` to `report:42`) only if its template has a placeholder, and the decorator itself has `normalize: true`.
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
    void old?.recorder?.deleteRecord();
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
        this.allJobs()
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

  /** Competes with the other servers for the lock of this scheduled time. Resolves to whether this process must run the job. */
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

  /**
   * Waits until `claiming` tells whether this process has won the scheduled run, and if so, calls the job's method. A shutdown that begins
   * meanwhile waits until the method has been called.
   */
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
      // A run that a test starts with `fireTick` has no real scheduled time. The job's status record then shows the current time as the
      // run's `tick`.
      const timed = 'isTest' in tick ? undefined : { label, tick: tick.at, schedule, holdAtMost };
      const overdueAt = timed && overdueTimeOf(timed);
      // Write the start of the run to the job's status record in the store. If that record was deleted, this creates it again, just as a
      // server's startup does.
      const run = await target.recorder?.begin(timed?.tick, overdueAt);
      return async () => {
        const warning = timed && scheduleHangWarning(timed, overdueAt);
        const retriesAfter = (lockError: unknown): Promise<boolean> =>
          this.shouldRetryAcquire(lockError, target, tick, retries);
        try {
          await (run === undefined
            ? watchCalls({ ...UNRECORDED, label, retriesAfter }, call)
            : run.run(call, retriesAfter));
        } finally {
          clearTimeout(warning);
        }
      };
    };
    const start = await this.app.claims.track(begin());
    await start?.();
  }

  /**
   * Decides whether to try again after this server has won a scheduled run, but has failed to lock the job's key.
   *
   * It retries only if the store has just restarted, and refuses all locks for a short grace period. A server can win a run during that
   * period in a Redis Cluster, where only the Redis node with the job's key may have restarted.
   */
  private async shouldRetryAcquire(
    lockError: unknown,
    target: Target,
    tick: Tick,
    retries: TickRetries,
  ): Promise<boolean> {
    if (!isGracePeriod(lockError)) {
      if (lockError instanceof LockBusyError) this.warnOfSkip(target, tick, lockError);
      return false;
    }
    if (await retries.next()) return true;
    this.warnOfLostTick(tick, lockError);
    return false;
  }

  /**
   * Logs a warning that a scheduled run is lost. This server has won the run, but must skip it, because the job's key is held. No other
   * server performs that run, and it is not made up for later, even with `waitForCompletion`.
   *
   * A job that runs more often than hourly gets no warning, because it usually skips on purpose, for example while its previous run is
   * still going. The exception is a job that shares its key with an equally or more frequent job, which could block it every time.
   */
  private warnOfSkip({ locks, strategy }: Target, tick: Tick, { key }: LockBusyError): void {
    const isRival = (job: TickJob): boolean => {
      const { target, schedule } = job;
      if (job === this || target?.strategy !== strategy || schedule?.isOn !== true) return false;
      const next = target.locks.some((each) => locks.includes(each)) ? nextTickOf(schedule, tick.at) : null;
      return next !== null && spanOf(next.tick) <= spanOf(tick);
    };
    if (this.unclaimed.has(tick) || (spanOf(tick) < MIN_RARE_SPAN_MS && !this.allJobs().some(isRival)))
      return;
    const { label } = this.method;
    if (!this.skipWarnings.allows(label)) return;
    new Logger('DistributedLock').warn(
      `${label} skips its tick of ${new Date(tick.at).toISOString()}, because "${key}" is held, and no other server runs that tick. ` +
        'To let the job wait, give it a waitTime above the longest time for which that key is held.',
    );
  }

  private warnOfLostTick({ at }: Tick, lockError: unknown): void {
    const why = isGracePeriod(lockError)
      ? 'has restarted or lost data, and keeps locks closed for a grace period'
      : 'is unavailable';
    new Logger('DistributedLock').warn(
      `${this.method.label} gives up its tick of ${new Date(at).toISOString()} for "${this.target?.key}", because the lock store ${why}. ` +
        'The tick may have run on no server: see docs/edge-cases/jobs.md.',
    );
  }

  /**
   * Takes the lock for a scheduled time that was missed, and starts the job late. Resolves to whether this process got that lock. An error
   * of the run is logged, as the scheduler would do.
   */
  private async runLate(target: Target, { at, tick }: Due): Promise<boolean> {
    const { instance, propertyKey, label } = this.method;
    const logger = new Logger('DistributedLock');
    const call = async (): Promise<void> => {
      logger.log(`${label} catches up its tick of ${new Date(at).toISOString()}.`);
      await (instance as Record<string | symbol, () => unknown>)[propertyKey]();
    };
    const claiming = this.claim(target, tick);
    // Whether this process may perform the late run. The process must get the lock that marks the scheduled time as taken, but that is not
    // enough. If the process was suspended for long, another server may have run the job, and that server's lock may have expired since. So
    // also check that too little time has passed for such an expiry.
    const isOwn = claiming.then(
      (isGranted) => isGranted && isWithinClaimLifetime(tick),
      () => false,
    );
    this.claimAndRun(target, tick, isOwn, call).catch((error: unknown) => logger.error(error));
    return claiming;
  }
}

function missingCatchUpKeyError(label: string, cause: unknown): LockKeyError {
  return new LockKeyError(
    `${label} has catchUp, which needs its key before the call. If a decorator above it supplies the values, remove catchUp. ${String(cause)}`,
    { cause },
  );
}

/** The milliseconds from one scheduled time of a job to the next. Infinity for a job that runs only once. */
function spanOf({ at, until }: Tick): number {
  return until - at || Infinity;
}
