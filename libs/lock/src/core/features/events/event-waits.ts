/**
 * The wait of a method that handles an event. No caller tries again for it, so a refused lock is lost work.
 *
 *     run: until the method has begun ─► ask, per key: until the lock is granted ─► the strategy
 *          again if a lock was lost           again if the strategy refuses too early (`event-queues.ts`)
 *
 * - An event is **patient** if no option of its method limits its wait. It waits for ten minutes, or for a longer default `waitTime`. Only
 *   a patient one asks again after a failure.
 * - Under a default `whenUnavailable: 'run'`, it waits that long only for a busy lock. A strategy reports an outage at the end of a
 *   wait, so the event asks in short waits.
 * - Inside another lock or a transaction it is an ordinary call, because it would keep those for as long as it waits.
 * - A method that has begun is never run again.
 * - `backlog.ts` keeps the waiting events within the heap, `Shutdown` ends their waits, and `drop-log.ts` logs the dropped ones.
 */
import { asFinalRefusal, isFinalRefusal } from '../../../contracts/internal/non-retryable-errors.js';
import { resolveLockOptions, type LockOptions } from '../../../contracts/options/lock-options.js';
import {
  LockBusyError,
  LockConfigurationError,
  LockError,
  LockLostError,
  LockShutdownError,
  LockUnavailableError,
  shutdownError,
  StaleLockError,
} from '../../../contracts/lock-error.js';
import type { LockRequest, StrategyLease } from '../../../contracts/lock-strategy.js';
import { Logger } from '../../../utils/logger.js';
import type { LockStrategyProvider } from '../../execution/lock-strategy.provider.js';
import type { KeyRequest, EventWait, CallSpec } from '../../call/call-spec.js';
import { Backlog, type Room } from './backlog.js';
import { DropLog } from './drop-log.js';
import { EventQueues } from './event-queues.js';

export const EVENT_WAIT_MS = 600_000;

/** With less time left, a refusal is the end of the wait. */
const MIN_RETRY_MS = 1_000;

/** At most one warning of an outage in this time. */
const WARNING_INTERVAL_MS = 60_000;

/** Whether a method says how long to wait or what to do without the lock. The defaults are meant for calls with a caller. */
export function limitsWait(
  options: Pick<LockOptions, 'waitTime' | 'whenUnavailable' | 'whenBusy'> = {},
): boolean {
  return (options.waitTime ?? options.whenBusy ?? options.whenUnavailable) !== undefined;
}

/** What {@link EventWaits.run} needs of `LockRuntime`. */
export interface EventRunner<T> {
  /** Whether the running code is inside no lock and no transaction. */
  isOutermost(): boolean;
  /** Takes the locks and runs the method. Calls `begin` just before the method. */
  attempt(call: CallSpec, begin: () => void): Promise<T>;
}

export class EventWaits {
  private readonly logger = new Logger('DistributedLock');
  readonly backlog: Backlog;
  readonly drops = new DropLog();
  /** Events that come after this time are ordinary calls, because the application shuts down. */
  acceptsUntil = Infinity;
  /** By the name of the strategy. */
  private readonly lines = new Map<string, EventQueues>();
  private lastOrder = 0;
  private warnedAt = -Infinity;
  /** Events of this process that came before this time have been dropped. */
  private droppedUntil = -Infinity;
  /** The whole wait of a patient event, in milliseconds. */
  private readonly maxWait: number;
  /** After how many milliseconds of an outage a patient event runs without its lock. Undefined if it never does. */
  private readonly maxOutage: number | undefined;

  constructor(
    private readonly strategies: LockStrategyProvider,
    private readonly defaults: LockOptions | undefined,
  ) {
    this.backlog = new Backlog(defaults);
    const { waitTime, whenUnavailable } = resolveLockOptions({}, defaults);
    this.maxWait = Math.max(EVENT_WAIT_MS, waitTime);
    this.maxOutage = whenUnavailable === 'run' ? Math.max(MIN_RETRY_MS, waitTime) : undefined;
  }

  async run<T>(call: CallSpec, runner: EventRunner<T>): Promise<T> {
    const wait = this.waitOf(call);
    let hasBegun = false;
    /** What the backlog had for the event. Undefined while the event is an ordinary call. */
    let room: Room | undefined;
    const begin = (): void => {
      if (room !== undefined && !hasBegun) this.backlog.count(call, room, -1);
      hasBegun = true;
      this.linesOf(wait).noteSuccess();
    };
    // The lock in which an un-awaited event was emitted may end during the first attempt.
    const mayJoin = (): boolean =>
      room === undefined && wait.since <= this.acceptsUntil && runner.isOutermost();
    for (let now = wait.since; ; now = performance.now()) {
      if (mayJoin()) room = this.backlog.roomFor(call);
      if (room) this.backlog.count(call, room, 1);
      try {
        if (room === 'none') throw noRoom(wait);
        if (room === 'one try') return await runner.attempt(this.asOneTry(call, wait), begin);
        return await runner.attempt(room ? withWait(call, wait, this.maxWait, now) : call, begin);
      } catch (error) {
        if (hasBegun) throw error;
        const mayWait = wait.isPatient && (room === 'enough' || mayJoin());
        if (mayWait && this.asksAgain(wait, error, wait.since + this.maxWait)) {
          if (room) this.pause(wait, error);
          continue;
        }
        if (error instanceof LockError && !(error instanceof LockConfigurationError))
          this.drops.add(call, reasonOf(error, wait, room), error);
        throw error;
      } finally {
        if (room && !hasBegun) this.backlog.count(call, room, -1);
      }
    }
  }

  /**
   * Asks the strategy for one lock of an event.
   *
   * The handler keeps the locks of its earlier keys meanwhile. Only with `typeormLock()` does it release them and begin again, every five
   * seconds: see `asOrdinary` in `lock-acquirer.ts`.
   *
   * With `redisLock()`, the queue in Redis keeps a key's events in order across processes. An event that asks again after an error of Redis
   * can lose its position there.
   */
  async ask(
    wait: EventWait,
    { request, event }: KeyRequest,
    ask: (request: LockRequest) => Promise<StrategyLease>,
  ): Promise<StrategyLease> {
    const { key, isPatient } = wait;
    const maxOutage = isPatient ? this.maxOutage : undefined;
    const lines = this.linesOf(wait);
    const endsAt = performance.now() + request.waitTime;
    let parked = isPatient ? lines.park(wait, endsAt) : undefined;
    for (let isFirst = true; ; isFirst = false) {
      const instruction = parked === undefined ? 'ask' : await parked;
      if (this.isOver(wait)) throw shutdownError(event.key, event.strategy);
      if (typeof instruction !== 'string') throw instruction;
      const isProbe = instruction === 'probe';
      const left = isFirst && parked === undefined ? request.waitTime : Math.ceil(endsAt - performance.now());
      const attempt = { wait, controller: new AbortController() };
      const own = attempt.controller.signal;
      const signal = request.signal === undefined ? own : AbortSignal.any([request.signal, own]);
      let isAnswered = true;
      lines.add(key, attempt);
      try {
        const waitTime = isProbe ? 0 : Math.min(Math.max(0, left), maxOutage ?? Infinity);
        return await ask({ ...request, waitTime, signal, isPatient: isPatient && maxOutage === undefined });
      } catch (error) {
        if (this.isOver(wait)) throw shutdownError(event.key, event.strategy);
        // The executor runs the method without its lock. As a probe, it lets the parked events ask, so that they run too.
        if (maxOutage !== undefined && !own.aborted && error instanceof LockUnavailableError) throw error;
        isAnswered = !own.aborted && !(error instanceof LockUnavailableError);
        if (!own.aborted) {
          if (!this.asksAgain(wait, error, endsAt)) throw error;
          if (isPatient) this.pause(wait, error);
        }
        parked = isPatient ? lines.park(wait, endsAt) : undefined;
      } finally {
        lines.delete(key, attempt);
        // Once this event awaits its instruction again. Otherwise the later events of its line would wake first.
        if (isProbe) void Promise.resolve().then(() => lines.probed(isAnswered));
      }
    }
  }

  /** The shut-down drops all waiting events, and accepts no more. */
  drop(): void {
    this.acceptsUntil = -Infinity;
    this.interrupt();
  }

  /** The shut-down drops the events of the source `process` that came before a time. */
  dropOwn(until: number): void {
    this.droppedUntil = until;
    this.interrupt();
  }

  private interrupt(): void {
    const reason = new LockShutdownError('The application is shutting down.');
    for (const lines of this.lines.values()) lines.interrupt(reason, (wait) => this.isOver(wait));
  }

  private isOver({ source, since }: EventWait): boolean {
    return since > this.acceptsUntil || (source === 'process' && since < this.droppedUntil);
  }

  private waitOf({ keys, options, eventSource }: CallSpec): EventWait {
    const key = keys.reduce((one, other) => (one < other ? one : other), keys[0] ?? '');
    return {
      key,
      strategy: this.strategies.nameFor(key, options.strategy),
      order: (this.lastOrder += 1),
      source: eventSource,
      since: performance.now(),
      isPatient: !limitsWait(options),
      wasRejected: false,
    };
  }

  /** The call runs alone, because the later calls of a batch would share its options. */
  private asOneTry(call: CallSpec, wait: EventWait): CallSpec {
    // A handler that wanted to wait must not skip its event in silence.
    const waits = resolveLockOptions(call.options, this.defaults).waitTime > 0;
    const whenBusy = waits ? (): Promise<never> => Promise.reject(noRoom(wait)) : call.options.whenBusy;
    const options = { ...call.options, waitTime: 0, whenBusy };
    return { ...call, options, batch: undefined, wait: { ...wait, isPatient: false } };
  }

  private linesOf({ strategy }: EventWait): EventQueues {
    return this.lines.getOrInsertComputed(strategy, () => new EventQueues());
  }

  private asksAgain(wait: EventWait, error: unknown, endsAt: number): error is Error {
    if (this.isOver(wait)) return false;
    if (!(error instanceof LockShutdownError))
      return wait.isPatient && mayPass(error) && endsAt - performance.now() > MIN_RETRY_MS;
    // `rejectWaiters` was meant for other calls. A strategy that rejects the event again has closed.
    const isFirst = !wait.wasRejected;
    wait.wasRejected = true;
    return isFirst;
  }

  private pause(wait: EventWait, failure: Error): void {
    this.linesOf(wait).pause(wait.key, wait.order, failure);
    const now = performance.now();
    if (!(failure instanceof LockUnavailableError) || now < this.warnedAt + WARNING_INTERVAL_MS) return;
    this.warnedAt = now;
    this.logger.warn(`Events wait up to ten minutes for the strategy "${wait.strategy}". ${failure.message}`);
  }
}

function withWait(call: CallSpec, wait: EventWait, maxWait: number, now: number): CallSpec {
  if (!wait.isPatient) return { ...call, wait };
  const left = Math.max(0, maxWait - (now - wait.since));
  // The calls of a batch share their options.
  return {
    ...call,
    wait,
    options: { ...call.options, waitTime: call.batch === undefined ? left : maxWait },
  };
}

const NO_ROOM = 'too many events are waiting in this process for the memory that is left';

function noRoom({ key, strategy }: EventWait): LockError {
  return asFinalRefusal(
    new LockUnavailableError(`${NO_ROOM}. See docs/edge-cases/events.md.`, { key, strategy }),
  );
}

function reasonOf(error: LockError, { isPatient }: EventWait, room: Room | undefined): string {
  if (error instanceof LockShutdownError) return 'the application shuts down';
  if (room === 'none' || (room === 'one try' && (isFinalRefusal(error) || mayPass(error)))) return NO_ROOM;
  return room && isPatient && mayPass(error)
    ? 'it got no lock in ten minutes'
    : `it got no lock (${error.code})`;
}

/**
 * Whether a later attempt may succeed. A lock can be lost before the method begins, while the call waits for its next key or its fence.
 *
 * A configuration error, such as a missing table, is not among these, so it fails the event at once.
 */
export function mayPass(error: unknown): boolean {
  const kinds = [LockBusyError, LockUnavailableError, LockLostError, StaleLockError];
  return kinds.some((kind) => error instanceof kind) && !isFinalRefusal(error);
}
