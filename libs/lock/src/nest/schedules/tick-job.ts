/**
 * One method with `oncePerTick` in one process. It runs the ticks that it claims, and tells the job's record what happens
 * (`core/jobs/stored-job.ts`). Without a record, only the first line applies.
 *
 *     a tick fires ──► claim ──granted──► run
 *                        ├────busy──────► check that another process has it
 *                        └────unavailable─────────┐
 *     the job starts, or changes its schedule ──► review the latest tick ──missed, and in the window──► claim ──► run
 *
 * - A late run takes the tick's ordinary claim, which outlasts the window. So it never repeats a run, with or without a record.
 * - A busy claim proves nothing, because a restarted Redis refuses all locks for a while. So a review goes on until the record or
 *   the claim says that the tick is taken, or the window ends.
 */
import { randomBytes } from 'node:crypto';
import { Logger } from '@nestjs/common';
import type { ModulesContainer } from '@nestjs/core';
import type { OwnJob } from '../../contracts/job-record.js';
import { jobStoreOf, type JobStore } from '../../contracts/job-store.js';
import {
  LONGEST_TIMER,
  resolveLockOptions,
  type LockDefaults,
  type ResolvedLockOptions,
} from '../../contracts/lock-call-options.js';
import { LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import { eventOf, type LockEvent, type LockEvents } from '../../contracts/lock-events.js';
import { checkKey, withLowerCaseUuids } from '../../contracts/lock-key.js';
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import type { LockExecutor } from '../../core/calls/lock-executor.js';
import { changeJobs } from '../../core/jobs/job-records.js';
import { RecordWriter } from '../../core/jobs/record-writer.js';
import { dueOf, isMissed, type JobFact, type StoredJob } from '../../core/jobs/stored-job.js';
import { isClaimed, type Due, type Tick } from '../../core/jobs/tick.js';
import type { LockStrategyProvider } from '../../core/lock-strategy.provider.js';
import type { LockedMethod } from '../../core/method/lock-host.js';
import type { MethodKey } from '../../core/method/method-key.js';
import { atMost } from './at-most.js';
import { scheduleOf, type Schedule } from './nest-schedule.js';
import { RecordedRun } from './recorded-run.js';
import { claimDuration, claimTick, type OpenClaims } from './tick-claims.js';

/** How long a run waits for its start to be recorded. Without that, a crash in its first lines would leave no trace. */
const MAX_START_DELAY_MS = 250;

/** How long `jobs()` and the shut-down wait for the writes of this process. */
const MAX_FLUSH_MS = 1_000;

/** How long the process that has a tick gets to record that. */
const RECORD_DELAY_MS = 500;

/** The pauses between the reviews of one tick. They double. */
const MIN_REVIEW_PAUSE_MS = 250;
const MAX_REVIEW_PAUSE_MS = 4_000;

/** The schedule of a job that only `fireTick` fires. */
const NO_SCHEDULE = 'none';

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
  readonly keys: readonly string[];
  /** The keys in one text. */
  readonly key: string;
  readonly event: LockEvent;
  readonly strategy: LockStrategy;
  readonly record: { readonly store: JobStore; readonly writer: RecordWriter } | undefined;
}

export class TickJob {
  readonly options: ResolvedLockOptions;
  private readonly process = randomBytes(9).toString('base64url');
  private target: Target | undefined;
  /** What the record was last told of the schedule. */
  private told: { readonly kind: 'scheduled' | 'stopped' | 'disabled'; readonly text: string } | undefined;
  private hasStarted = false;
  /** The runs that have not told their end, each with a promise that resolves when it has. */
  private readonly runs = new Map<RecordedRun, Promise<void>>();
  private reviewTimer: NodeJS.Timeout | undefined;
  private skipTimer: NodeJS.Timeout | undefined;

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

  /** Tells the record if the application has changed, stopped or started the job. The scheduler has no event for that. */
  look(): void {
    if (!this.hasStarted || this.app.claims.isClosed || this.target?.record === undefined) return;
    const { schedule, told } = this;
    if (schedule === undefined) return;
    const { text } = schedule.timetable;
    const kind = schedule.isOn
      ? 'scheduled'
      : (told?.kind ?? 'disabled') === 'disabled'
        ? 'disabled'
        : 'stopped';
    if (kind === told?.kind && (text === told.text || !schedule.isOn)) return;
    this.told = { kind, text };
    void this.tell(this.target, { kind });
    if (schedule.isOn) this.reviewSoon();
  }

  /** Calls the method if this process gets the tick. */
  async fire(tick: Tick | TestTick, args: readonly unknown[], call: () => unknown): Promise<void> {
    const target = this.targetOf(args);
    // Another server can still run it.
    if (this.app.claims.isClosed) return;
    // The call itself says what is wrong.
    if (target === undefined) return void (await call());
    this.look();
    if ('isTest' in tick && tick.late !== undefined && !(await this.wouldCatchUp(target, tick.late))) return;
    try {
      await this.claimAndRun(target, tick, this.claimOnTime(target, tick), call);
    } finally {
      if ('isTest' in tick) await this.flush();
    }
  }

  /** Resolves when the record has all that can be told now, or that has failed, and at the latest after a second. */
  flush(): Promise<void> {
    const ends = [...this.runs].flatMap(([run, ended]) => (run.isEnding ? [ended] : []));
    return atMost(
      MAX_FLUSH_MS,
      Promise.all(ends).then(() => this.target?.record?.writer.flush()),
    );
  }

  /** Tells the record that the application ends, and with it the runs that still go on. */
  finish(): Promise<void> {
    clearTimeout(this.reviewTimer);
    clearTimeout(this.skipTimer);
    for (const run of this.runs.keys()) if (!run.isEnding) void run.abandon();
    if (this.told?.kind === 'disabled' && this.target !== undefined)
      void this.tell(this.target, { kind: 'left' });
    return this.flush();
  }

  close(): void {
    void this.target?.record?.writer.close();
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
    if (old !== undefined && this.told !== undefined) void this.forget(old);
    const strategy = strategies.get(name);
    const store = jobStoreOf(strategy);
    const event = eventOf({ ...this.method, template: methodKey.template }, first, name);
    this.told = undefined;
    return (this.target = {
      keys,
      key,
      event,
      strategy,
      record: store && { store, writer: new RecordWriter(store, key) },
    });
  }

  /** The record of a key that the job no longer has would become overdue. */
  private async forget({ key, record }: Target): Promise<void> {
    if (record === undefined) return;
    await record.writer.close();
    const text = this.scheduleText;
    await changeJobs(record.store, key, (jobs) => jobs.filter(({ schedule }) => schedule !== text)).catch(
      () => undefined,
    );
  }

  private get scheduleText(): string {
    return this.schedule?.timetable.text ?? NO_SCHEDULE;
  }

  private async tell(target: Target, fact: JobFact, next = this.next()): Promise<void> {
    const { label, strategy } = target.event;
    const siblings = this.all().filter((other) => other !== this && other.target?.key === target.key);
    await target.record?.writer.add({
      ...fact,
      job: { label, strategy, schedule: this.scheduleText },
      siblings: siblings.map((other) => other.scheduleText),
      process: this.process,
      at: Date.now(),
      next,
    });
  }

  private next(after = Date.now()): Due | null {
    return this.schedule?.timetable.nextAfter(after) ?? null;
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
      if (!('isTest' in tick)) this.checkSkipped(target, tick);
      return false;
    } catch (error) {
      if (!(error instanceof LockUnavailableError)) throw error;
      if (whenUnavailable === 'run') return true;
      events.emit('unavailable', { ...event, error, running: false });
      if (!('isTest' in tick) && this.method.catchUp !== undefined) this.reviewSoon();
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
    const starting = claiming.then((isOwn) => (isOwn ? this.begin(target, tick, call) : undefined));
    const run = await this.app.claims.track(starting);
    await run?.();
  }

  /** Records the start of a run, and resolves to a function that runs it. */
  private async begin(target: Target, tick: Tick | TestTick, call: () => unknown): Promise<() => unknown> {
    if (target.record === undefined) return call;
    const isTest = 'isTest' in tick;
    const run = new RecordedRun(
      {
        label: this.method.label,
        ttl: this.options.ttl,
        next: () => (isTest ? undefined : this.next(Math.max(Date.now(), tick.at))),
        tell: (fact) => this.tell(target, fact),
      },
      isTest ? Date.now() : tick.at,
    );
    this.runs.set(
      run,
      run.ended.then(() => void this.runs.delete(run)),
    );
    const recorded = run.begin();
    if (!target.record.writer.isFailing) await atMost(MAX_START_DELAY_MS, recorded);
    return () => run.run(call);
  }

  /** A process of an earlier release records nothing, so the tick that it has claimed would look missed. */
  private checkSkipped(target: Target, tick: Tick): void {
    if (target.record === undefined || this.skipTimer !== undefined) return;
    const next = this.next(Math.max(Date.now(), tick.at));
    const check = async (): Promise<void> => {
      this.skipTimer = undefined;
      if (this.app.claims.isClosed || ((await this.read(target))?.usedUntil ?? -Infinity) >= tick.at) return;
      if (!(await isClaimed(target.strategy, target.key, tick))) return this.reviewSoon();
      await this.tell(target, { kind: 'claimed elsewhere', tick: tick.at }, next);
    };
    this.skipTimer = setTimeout(() => void check().catch(() => this.reviewSoon()), RECORD_DELAY_MS).unref();
  }

  private async read({ record }: Target): Promise<StoredJob | undefined> {
    const text = this.scheduleText;
    return (await record?.writer.read())?.jobs.find(({ schedule }) => schedule === text);
  }

  /** Reviews the latest tick, again and again while that is in doubt, and at most for the length of the window. */
  private reviewSoon(delay = 0, endsAt = Date.now() + delay + (this.method.catchUp ?? 0)): void {
    if (this.app.claims.isClosed) return;
    const review = async (): Promise<void> => {
      const isSettled = await this.review().catch((error) => error instanceof LockConfigurationError);
      const pause = Math.min(Math.max(2 * delay, MIN_REVIEW_PAUSE_MS), MAX_REVIEW_PAUSE_MS);
      if (!isSettled && Date.now() + pause < endsAt) this.reviewSoon(pause, endsAt);
    };
    clearTimeout(this.reviewTimer);
    this.reviewTimer = setTimeout(() => void review(), delay).unref();
  }

  /** Resolves to whether the latest tick is settled. */
  private async review(): Promise<boolean> {
    const target = this.app.claims.isClosed ? undefined : this.tryTarget();
    this.look();
    const job = target && (await this.read(target));
    const first = job && dueOf(job);
    const timetable = this.schedule?.timetable;
    if (!target || !job || !first || job.schedule !== timetable?.text) return true;
    const { catchUp } = this.method;
    const now = Date.now();
    if (first.at > now) {
      // An interval starts again with each process, so the one that would have fired then may be gone.
      if (catchUp !== undefined && first.tick.at < (timetable.nextAfter(now)?.tick.at ?? 0))
        this.reviewSoon(Math.min(first.at - now + RECORD_DELAY_MS, LONGEST_TIMER));
      return true;
    }
    const due = timetable.latest(first, now);
    if (!isMissed(job, due)) return true;
    if (await isClaimed(target.strategy, target.key, due.tick)) {
      await this.tell(target, { kind: 'claimed elsewhere', tick: due.tick.at }, timetable.nextAfter(now));
      return true;
    }
    const isInTime = (): boolean =>
      this.isInWindow(Date.now() - due.at) &&
      Date.now() < due.tick.at + claimDuration(due.tick) &&
      this.scheduleText === job.schedule;
    if (!isInTime()) return true;
    // The run would be skipped, and use up the tick. The holder may be a server that has just died.
    const states = await Promise.all(target.keys.map(async (key) => target.strategy.inspect?.(key)));
    if (states.some((state) => state?.held)) return false;
    return !isInTime() || this.runLate(target, due);
  }

  private isInWindow(late: number): boolean {
    return (
      late <= (this.method.catchUp ?? -Infinity) && this.schedule?.isOn !== false && !this.app.claims.isClosed
    );
  }

  private async wouldCatchUp(target: Target, late: number): Promise<boolean> {
    if (!this.isInWindow(late)) return false;
    const job = await this.read(target);
    return job !== undefined && job.stoppedAt === undefined && this.isInWindow(late);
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
    const isOwn = claiming.catch(() => false);
    this.claimAndRun(target, tick, isOwn, call).catch((error: unknown) => logger.error(error));
    return claiming;
  }
}
