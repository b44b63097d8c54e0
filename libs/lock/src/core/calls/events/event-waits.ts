/**
 * The wait of a method that handles an event. No caller tries again for it, so a refused lock is lost work.
 *
 *     run: until the method has begun ─► ask, per key: until the lock is granted ─► the strategy
 *          again if a lock was lost           again if the strategy refuses too early (`event-lines.ts`)
 *
 * - An event is **patient** if no option limits its wait. It waits for ten minutes, and only a patient one asks again after a failure.
 * - Inside another lock or a transaction it is an ordinary call, because it would keep those for as long as it waits.
 * - A method that has begun is never run again.
 * - At a shut-down, events wait longer than other calls: see `ShutDown`. Each dropped event is logged.
 */
import { Logger } from '@nestjs/common';
import { isFinalRefusal } from '../../../contracts/final-refusals.js';
import type { LockOptions } from '../../../contracts/lock-call-options.js';
import {
  LockBusyError,
  LockLostError,
  LockShutdownError,
  LockUnavailableError,
  shutdownError,
  StaleLockError,
} from '../../../contracts/lock-error.js';
import { printable } from '../../../contracts/lock-key.js';
import type { LockRequest, StrategyLease } from '../../../contracts/lock-strategy.js';
import type { LockStrategyProvider } from '../../lock-strategy.provider.js';
import type { CallFacts, EventWait, LockCall } from '../lock-call.js';
import { EventLines } from './event-lines.js';

const MAX_WAIT_MS = 600_000;

/** With less time left, a refusal is the end of the wait. */
const MIN_RETRY_MS = 1_000;

/** At most one warning of an outage in this time. */
const WARNING_INTERVAL_MS = 60_000;

/** Whether the options of a method, or the defaults, say how long to wait or what to do without the lock. */
export function limitsWait(
  options: Pick<LockOptions, 'waitTime' | 'whenUnavailable' | 'whenBusy'> = {},
): boolean {
  return (options.waitTime ?? options.whenBusy ?? options.whenUnavailable) !== undefined;
}

/** What {@link EventWaits.run} needs of the executor. */
export interface EventRunner<T> {
  /** Whether the running code is inside no lock and no transaction. */
  isOutermost(): boolean;
  /** Takes the locks and runs the method. Calls `begin` just before the method. */
  attempt(call: LockCall, begin: () => void): Promise<T>;
}

export class EventWaits {
  private readonly logger = new Logger('DistributedLock');
  /** The events whose method has not begun, if they go on at a shut-down. */
  readonly waiting = new Set<EventWait>();
  /** By the name of the strategy. */
  private readonly lines = new Map<string, EventLines>();
  private lastOrder = 0;
  private warnedAt = -Infinity;
  private state: 'open' | 'refusing' | 'ended' = 'open';
  /** Events of this process that came before this time have been dropped. */
  private droppedUntil = -Infinity;

  constructor(
    private readonly strategies: LockStrategyProvider,
    private readonly defaults: LockOptions | undefined,
  ) {}

  async run<T>(call: LockCall, runner: EventRunner<T>): Promise<T> {
    const wait = this.waitOf(call);
    const endsAt = performance.now() + MAX_WAIT_MS;
    let hasBegun = false;
    const begin = (): void => {
      hasBegun = true;
      this.waiting.delete(wait);
      this.linesOf(wait).noteSuccess();
    };
    let isOutermost = runner.isOutermost();
    for (let waitTime = MAX_WAIT_MS; ; waitTime = endsAt - performance.now()) {
      const goesOn = isOutermost && wait.outlastsShutDown;
      if (goesOn) this.waiting.add(wait);
      try {
        return await runner.attempt(goesOn ? withWait(call, wait, waitTime) : call, begin);
      } catch (error) {
        if (hasBegun) throw error;
        // The lock in which an un-awaited event was emitted may have ended meanwhile.
        isOutermost ||= runner.isOutermost();
        const isPatient = isOutermost && wait.isPatient;
        if (isPatient && wait.outlastsShutDown && this.asksAgain(wait, error, endsAt)) {
          if (goesOn) this.pause(wait, error);
          continue;
        }
        if (error instanceof LockShutdownError || (isPatient && mayPass(error))) this.logDrop(call, error);
        throw error;
      } finally {
        this.waiting.delete(wait);
      }
    }
  }

  /** Asks the strategy for one lock of an event. */
  async ask(
    wait: EventWait,
    { request, event }: CallFacts,
    ask: (request: LockRequest) => Promise<StrategyLease>,
  ): Promise<StrategyLease> {
    const { key, isPatient } = wait;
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
        return await ask({ ...request, waitTime: isProbe ? 0 : Math.max(0, left), signal, isPatient });
      } catch (error) {
        if (this.isOver(wait)) throw shutdownError(event.key, event.strategy);
        isAnswered = !own.aborted && !(error instanceof LockUnavailableError);
        if (!own.aborted) {
          if (!this.asksAgain(wait, error, endsAt)) throw error;
          if (isPatient) this.pause(wait, error);
        }
        parked = isPatient ? lines.park(wait, endsAt) : undefined;
      } finally {
        lines.delete(key, attempt);
        if (isProbe) lines.probed(isAnswered);
      }
    }
  }

  /** The shut-down treats events that come from now on like other calls. */
  refuseNew(): void {
    if (this.state === 'open') this.state = 'refusing';
  }

  /** The shut-down drops the events that still wait. */
  end(): void {
    this.state = 'ended';
    this.interrupt();
  }

  /** The shut-down drops the events that came before a time, except those of brokers. */
  dropOwn(until: number): void {
    this.droppedUntil = until;
    this.interrupt();
  }

  private interrupt(): void {
    const reason = new LockShutdownError('The application is shutting down.');
    for (const lines of this.lines.values()) lines.interrupt(reason, (wait) => this.isOver(wait));
  }

  private isOver({ source, since }: EventWait): boolean {
    return this.state === 'ended' || (source !== 'broker' && since < this.droppedUntil);
  }

  private waitOf({ keys, options, eventSource }: LockCall): EventWait {
    const key = keys.reduce((one, other) => (one < other ? one : other), keys[0] ?? '');
    return {
      key,
      strategy: this.strategies.nameFor(key, options.strategy),
      order: (this.lastOrder += 1),
      source: eventSource,
      since: performance.now(),
      isPatient: !limitsWait(options) && !limitsWait(this.defaults),
      outlastsShutDown: this.state === 'open',
      wasRejected: false,
    };
  }

  private linesOf({ strategy }: EventWait): EventLines {
    let lines = this.lines.get(strategy);
    if (lines === undefined) this.lines.set(strategy, (lines = new EventLines()));
    return lines;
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

  /** With whole keys, because they are what is left to repair the loss with. */
  private logDrop({ label, keys }: LockCall, error: unknown): void {
    const shown = keys.map((key) => `"${printable(key, Infinity)}"`).join(', ');
    const why =
      error instanceof LockShutdownError ? 'the application shuts down' : 'it got no lock in ten minutes';
    this.logger.error(
      `${label} dropped an event for ${shown}, because ${why}. It is lost unless its broker delivers it again: see docs/events.md.`,
    );
  }
}

function withWait(call: LockCall, wait: EventWait, left: number): LockCall {
  // The calls of a batch share their options.
  const waitTime = call.batch === undefined ? left : MAX_WAIT_MS;
  return { ...call, wait, options: wait.isPatient ? { ...call.options, waitTime } : call.options };
}

/** Whether a later attempt may succeed. A lock can be lost before the method begins, while the call waits for its next key or its fence. */
function mayPass(error: unknown): boolean {
  const kinds = [LockBusyError, LockUnavailableError, LockLostError, StaleLockError];
  return kinds.some((kind) => error instanceof kind) && !isFinalRefusal(error);
}
