/**
 * Lets event handlers wait much longer for their locks than other calls. No caller retries an event, so an event that gets no lock is lost.
 *
 *     run: until the method has begun ─► acquire, per key: until the lock is granted ─► the strategy
 *          again if a lock was lost      again if the strategy rejects too early (`waiting-event-queues.ts`)
 *
 * - An event is **patient** if no option of its method limits its wait. A patient event waits for ten minutes, or for a longer default
 *   `waitTime`. Only a patient event retries after a failure.
 * - If the module's default is `whenUnavailable: 'run'`, an event waits that long only for a busy lock. A strategy reports an outage at the
 *   end of a wait, so the event then waits in several short requests.
 * - Inside another lock or a transaction, a handler is an ordinary call, because the outer lock or transaction would be blocked for as long
 *   as the handler waits.
 * - A method that has begun is never run again.
 * - `backlog.ts` keeps the waiting events within the heap, `Shutdown` ends their waits, and `dropped-event-log.ts` logs the dropped events.
 */
import { markNonRetryable, isNonRetryable } from '../../../contracts/internal/non-retryable-errors.js';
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
import { Backlog, type Admission } from './backlog.js';
import { DropLog } from './dropped-event-log.js';
import { EventQueues } from './waiting-event-queues.js';

export const EVENT_WAIT_MS = 600_000;

/** An event handler with less of its waiting time left than this doesn't request its lock again after a rejection. */
const MIN_RETRY_MS = 1_000;

/** The warning about an outage is logged at most once in this time. */
const WARNING_INTERVAL_MS = 60_000;

/**
 * Whether a method's own options say how long to wait, or what to do without the lock. The module's defaults don't count, because they are
 * meant for calls whose caller can try again.
 */
export function limitsWait(
  options: Pick<LockOptions, 'waitTime' | 'whenUnavailable' | 'whenBusy'> = {},
): boolean {
  return (options.waitTime ?? options.whenBusy ?? options.whenUnavailable) !== undefined;
}

/**
 * The callbacks with which {@link EventWaits.run} runs an event handler, and retries it if it gets no lock. `LockRuntime` provides them.
 */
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
  /** Set by the shutdown. Events that arrive after this time are treated as ordinary calls. */
  acceptsUntil = Infinity;
  /** The queues of waiting events for each strategy, by the strategy's name. */
  private readonly queues = new Map<string, EventQueues>();
  private lastOrder = 0;
  private warnedAt = -Infinity;
  /** Set by the shutdown. In-process events, such as those of `@OnEvent`, that arrived before this time have been dropped. */
  private droppedUntil = -Infinity;
  /** How long an event handler waits for its lock in total, in milliseconds, if none of its own options limits the wait. */
  private readonly maxWait: number;
  /**
   * If the module's default is `whenUnavailable: 'run'`: after how many milliseconds of an outage a waiting event handler runs without its
   * lock. Otherwise undefined.
   */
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
    /**
     * Events can wait minutes for their locks, so they may fill the heap. This says whether there is memory for this event: `enough` to
     * wait, `one try` without waiting, or `none`. Undefined as long as the event doesn't get the long wait, as inside another lock.
     */
    let admission: Admission | undefined;
    const begin = (): void => {
      if (admission !== undefined && !hasBegun) this.backlog.count(call, admission, -1);
      hasBegun = true;
      this.queuesOf(wait).noteSuccess();
    };
    // Event handlers may wait minutes for a lock, but not while they are inside another lock or a transaction. This checks whether the long
    // wait may begin. Each attempt checks again, because the outer lock may end before an un-awaited handler does.
    const mayJoin = (): boolean =>
      admission === undefined && wait.since <= this.acceptsUntil && runner.isOutermost();
    for (let now = wait.since; ; now = performance.now()) {
      if (mayJoin()) admission = this.backlog.admissionFor(call);
      if (admission) this.backlog.count(call, admission, 1);
      try {
        if (admission === 'none') throw noRoom(wait);
        if (admission === 'one try') return await runner.attempt(this.asOneTry(call, wait), begin);
        return await runner.attempt(admission ? withWait(call, wait, this.maxWait, now) : call, begin);
      } catch (error) {
        if (hasBegun) throw error;
        const mayWait = wait.isPatient && (admission === 'enough' || mayJoin());
        if (mayWait && this.shouldRetry(wait, error, wait.since + this.maxWait)) {
          if (admission) this.pause(wait, error);
          continue;
        }
        if (error instanceof LockError && !(error instanceof LockConfigurationError))
          this.drops.add(call, reasonOf(error, wait, admission), error);
        throw error;
      } finally {
        if (admission && !hasBegun) this.backlog.count(call, admission, -1);
      }
    }
  }

  /**
   * Acquires one lock for an event handler, and retries until the event's waiting time is used up.
   *
   * A handler with several keys keeps the locks that it already has during this wait. But a held lock of `typeormLock()` occupies a
   * database connection. A handler with such a lock releases its locks and starts again every five seconds: see `withoutEventWait` in
   * `lock-acquirer.ts`.
   *
   * A retry can reorder events. With `redisLock()`, for example, an event that retries after an error loses its place in the queue in
   * Redis.
   */
  async acquire(
    wait: EventWait,
    { request, event }: KeyRequest,
    send: (request: LockRequest) => Promise<StrategyLease>,
  ): Promise<StrategyLease> {
    const { key, isPatient } = wait;
    const maxOutage = isPatient ? this.maxOutage : undefined;
    const queues = this.queuesOf(wait);
    const endsAt = performance.now() + request.waitTime;
    let parked = isPatient ? queues.park(wait, endsAt) : undefined;
    for (let isFirst = true; ; isFirst = false) {
      const instruction = parked === undefined ? 'ask' : await parked;
      if (this.isOver(wait)) throw shutdownError(event.key, event.strategy);
      if (typeof instruction !== 'string') throw instruction;
      const isProbe = instruction === 'probe';
      const left = isFirst && parked === undefined ? request.waitTime : Math.ceil(endsAt - performance.now());
      const attempt = { wait, controller: new AbortController() };
      const own = attempt.controller.signal;
      const signal = request.signal === undefined ? own : AbortSignal.any([request.signal, own]);
      let hasResponded = true;
      queues.add(key, attempt);
      try {
        const waitTime = isProbe ? 0 : Math.min(Math.max(0, left), maxOutage ?? Infinity);
        return await send({ ...request, waitTime, signal, isPatient: isPatient && maxOutage === undefined });
      } catch (error) {
        if (this.isOver(wait)) throw shutdownError(event.key, event.strategy);
        // If the module's default is `whenUnavailable: 'run'`, an event handler doesn't retry while the store is down. Rethrow the error,
        // so that the executor runs the handler without its lock.
        // `hasResponded` stays true on purpose, although the store is down. That wakes the events queued behind this one, so that they can
        // run too.
        if (maxOutage !== undefined && !own.aborted && error instanceof LockUnavailableError) throw error;
        hasResponded = !own.aborted && !(error instanceof LockUnavailableError);
        if (!own.aborted) {
          if (!this.shouldRetry(wait, error, endsAt)) throw error;
          if (isPatient) this.pause(wait, error);
        }
        parked = isPatient ? queues.park(wait, endsAt) : undefined;
      } finally {
        queues.delete(key, attempt);
        // During an outage, events wait in a queue, and one event at a time sends a probe: a request that tests whether the store is back.
        // Reporting the probe's result can wake the queued events. So report it in a later microtask, when this event is back in its queue.
        // Otherwise newer events for the same key would overtake this event.
        if (isProbe) void Promise.resolve().then(() => queues.probed(hasResponded));
      }
    }
  }

  /** Called by the shutdown. Drops all waiting events, and lets no new event wait. */
  drop(): void {
    this.acceptsUntil = -Infinity;
    this.interrupt();
  }

  /** Called by the shutdown. Drops the waiting in-process events, such as those of `@OnEvent`, that arrived before `until`. */
  dropInProcessEvents(until: number): void {
    this.droppedUntil = until;
    this.interrupt();
  }

  private interrupt(): void {
    const reason = new LockShutdownError('The application is shutting down.');
    for (const queues of this.queues.values()) queues.interrupt(reason, (wait) => this.isOver(wait));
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

  /**
   * Turns an event into a call that requests its lock once and doesn't wait, because the heap is too full for more waiting events. The call
   * joins no batch, because the later calls of that batch would inherit its `waitTime: 0`.
   */
  private asOneTry(call: CallSpec, wait: EventWait): CallSpec {
    // The heap is too full for this event to wait for its lock. If the handler would normally wait, replace its `whenBusy` with a function
    // that rejects. Otherwise `whenBusy: 'skip'` would drop the event silently.
    const waits = resolveLockOptions(call.options, this.defaults).waitTime > 0;
    const whenBusy = waits ? (): Promise<never> => Promise.reject(noRoom(wait)) : call.options.whenBusy;
    const options = { ...call.options, waitTime: 0, whenBusy };
    return { ...call, options, batch: undefined, wait: { ...wait, isPatient: false } };
  }

  private queuesOf({ strategy }: EventWait): EventQueues {
    return this.queues.getOrInsertComputed(strategy, () => new EventQueues());
  }

  private shouldRetry(wait: EventWait, error: unknown, endsAt: number): error is Error {
    if (this.isOver(wait)) return false;
    if (!(error instanceof LockShutdownError))
      return wait.isPatient && isTransient(error) && endsAt - performance.now() > MIN_RETRY_MS;
    // An event retries after its first `LockShutdownError`, but not after a second one. The first comes early in the shutdown, when the
    // strategy rejects all waiting calls, and event handlers still have time. The second means that the strategy has closed.
    const isFirst = !wait.wasRejected;
    wait.wasRejected = true;
    return isFirst;
  }

  private pause(wait: EventWait, failure: Error): void {
    this.queuesOf(wait).pause(wait.key, wait.order, failure);
    const now = performance.now();
    if (!(failure instanceof LockUnavailableError) || now < this.warnedAt + WARNING_INTERVAL_MS) return;
    this.warnedAt = now;
    this.logger.warn(`Events wait up to ten minutes for the strategy "${wait.strategy}". ${failure.message}`);
  }
}

function withWait(call: CallSpec, wait: EventWait, maxWait: number, now: number): CallSpec {
  if (!wait.isPatient) return { ...call, wait };
  const left = Math.max(0, maxWait - (now - wait.since));
  // An event handler may wait `maxWait` in total, over all its attempts. So this attempt gets the time that is left. A method with the
  // option `batch` gets the full `maxWait` instead, because newer calls in the same batch may inherit this call's `waitTime`.
  return {
    ...call,
    wait,
    options: { ...call.options, waitTime: call.batch === undefined ? left : maxWait },
  };
}

const NO_ROOM = 'too many events are waiting in this process for the memory that is left';

function noRoom({ key, strategy }: EventWait): LockError {
  return markNonRetryable(
    new LockUnavailableError(`${NO_ROOM}. See docs/edge-cases/events.md.`, { key, strategy }),
  );
}

function reasonOf(error: LockError, { isPatient }: EventWait, admission: Admission | undefined): string {
  if (error instanceof LockShutdownError) return 'the application shuts down';
  if (admission === 'none' || (admission === 'one try' && (isNonRetryable(error) || isTransient(error))))
    return NO_ROOM;
  return admission && isPatient && isTransient(error)
    ? 'it got no lock in ten minutes'
    : `it got no lock (${error.code})`;
}

/**
 * Whether a later attempt of an event may succeed after this error. That includes a lost lock, because a lock can be lost before the method
 * begins, while the call waits for its next key or writes its fencing token.
 *
 * A configuration error, such as a missing table, is not transient, so it fails the event at once.
 */
export function isTransient(error: unknown): boolean {
  const kinds = [LockBusyError, LockUnavailableError, LockLostError, StaleLockError];
  return kinds.some((kind) => error instanceof kind) && !isNonRetryable(error);
}
