import { setMaxListeners } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import {
  LockBusyError,
  LockShutdownError,
  LockUnavailableError,
  shutdownError,
} from '../../contracts/lock-error.js';
import type { LockStrategyProvider } from '../lock-strategy.provider.js';
import type { LockRequest, StrategyLease } from '../../contracts/lock-strategy.js';
import { currentFrame, heldKeys } from '../tree/frames.js';
import type { EventWaits } from './events/event-waits.js';
import type { CallFacts } from './lock-call.js';
import type { CallList, RunningCall, RunningCalls } from './running-calls.js';

/**
 * The end of an application. Locks work until its servers and workers are closed, so that requests and jobs can finish. But calls
 * wait for a lock for about a second at most. Only events wait longer: for half of `shutdownTimeout`, counted from `finishCalls`.
 *
 *     SIGTERM ─► endElections ─► finishCalls ──────────────────────► servers close ─► finishEvents ─► close
 *                                the waiters have another second     requests end     events wait     the last holders finish,
 *                                the holders have `shutdownTimeout`                   and run         the strategies close
 *
 * `finishCalls` doesn't wait for the backlog of events. Their consumer is still open then, and would fetch more than it can handle.
 */
export class ShutDown {
  private readonly controller = new AbortController();
  private readonly electionsController = new AbortController();
  /** The timers that end the time of events. */
  private eventTimers: readonly NodeJS.Timeout[] | undefined;
  private hurry: NodeJS.Timeout | undefined;
  /** How long the shut-down may still wait for holders (milliseconds). */
  private timeLeft: number;
  private hasFinishedEvents = false;
  private isClosing = false;
  /** Delays refused calls. They share it, because overlapping timers would keep the process alive for ever. */
  private refusalPause: Promise<void> | undefined;

  constructor(
    private readonly calls: RunningCalls,
    private readonly strategies: LockStrategyProvider,
    private readonly events: EventWaits,
  ) {
    this.timeLeft = strategies.shutdownTimeout;
    // Every leader adds a listener, and Node warns of more than ten.
    setMaxListeners(0, this.signal);
  }

  /** Aborts when the shut-down begins. */
  get signal(): AbortSignal {
    return this.controller.signal;
  }

  /** Aborts when no leadership may begin any more. */
  get elections(): AbortSignal {
    return this.electionsController.signal;
  }

  endElections(): void {
    this.electionsController.abort();
  }

  async finishCalls(): Promise<void> {
    const { calls, events, eventTime } = this;
    const began = performance.now();
    this.controller.abort();
    this.eventTimers ??= [
      // From then on, the second that every call gets is more.
      setTimeout(() => events.refuseNew(), eventTime - LAST_WAIT).unref(),
      setTimeout(() => events.end(), eventTime).unref(),
    ];
    const timeLeft = await waitFor(calls.waiting, LAST_WAIT);
    // Not without need, because rejected events have to queue again, behind those of other processes.
    if (timeLeft === 0 && hasCalls(calls.waiting, began, isOrdinary)) this.strategies.rejectWaiters();
    await this.waitForCalls(isOrdinary);
  }

  /**
   * For an application with a broker's consumer, after {@link finishCalls}. A request that awaits an event keeps the servers open, and
   * the consumer would go on fetching events that it may lose. So while they stay open, only those of brokers wait longer than other calls.
   */
  hurryServers(): void {
    const drop = (): void => this.events.dropOwn(performance.now() - LAST_WAIT);
    this.hurry ??= setInterval(drop, SERVERS_CLOSE_MS).unref();
  }

  /** Lets the events that still wait or run finish, before the application closes what they need. Does nothing the second time. */
  async finishEvents(): Promise<void> {
    const { calls, events } = this;
    if (this.hasFinishedEvents) return;
    this.hasFinishedEvents = true;
    clearInterval(this.hurry);
    if (events.waiting.size > 0) {
      await waitWhile(() => events.waiting.size > 0, this.eventTime);
      // An event that has just begun gets as much time as any holder.
      this.timeLeft = this.strategies.shutdownTimeout;
    }
    for (const timer of this.eventTimers ?? []) clearTimeout(timer);
    events.end();
    this.timeLeft = await waitFor(
      calls.holding,
      this.timeLeft,
      (call) => call.facts.call.eventSource !== undefined,
    );
  }

  /** @param lastWrites - runs after the last holders, while the strategies are still open */
  async close(lastWrites?: () => Promise<void>): Promise<void> {
    this.isClosing = true;
    await this.finishEvents();
    // One holder may have used up the time of all.
    this.timeLeft = Math.max(this.timeLeft, Math.min(this.strategies.shutdownTimeout, LAST_WAIT));
    await this.waitForCalls();
    warnOfHolders(this.calls.holding);
    await lastWrites?.();
    await this.strategies.close();
  }

  /** Asks for the lock of a call that comes during the shut-down. */
  async askLate(
    { event, request }: CallFacts,
    ask: (request: LockRequest) => Promise<StrategyLease>,
  ): Promise<StrategyLease> {
    const refusal = shutdownError(event.key, event.strategy);
    if (this.isClosing && heldKeys(currentFrame()).length === 0) {
      // Failing at once would let a worker that still fetches jobs fail its whole queue.
      this.refusalPause ??= sleep(LAST_WAIT).finally(() => (this.refusalPause = undefined));
      await this.refusalPause;
      throw refusal;
    }
    const waitTime = Math.min(request.waitTime, LAST_WAIT);
    const endsAt = performance.now() + waitTime;
    try {
      return await ask({ ...request, waitTime }).catch((error: unknown) => {
        if (!(error instanceof LockShutdownError)) throw error;
        // `rejectWaiters` was meant for older calls. This one may try again.
        return ask({ ...request, waitTime: Math.max(0, endsAt - performance.now()) });
      });
    } catch (error) {
      const isCutShort = error instanceof LockBusyError && waitTime < request.waitTime;
      // Nest may have closed the database already. `whenUnavailable: 'run'` is not meant for that.
      throw isCutShort || error instanceof LockUnavailableError ? refusal : error;
    }
  }

  /** For how long events may wait (milliseconds). Never less than other calls. */
  private get eventTime(): number {
    return Math.max(LAST_WAIT, this.strategies.shutdownTimeout / 2);
  }

  /** Waits for the calls that exist at this moment, until their time is over. */
  private async waitForCalls(isAwaitedWaiter?: CallTest): Promise<void> {
    // A rejected call must still leave the queue in the store.
    this.timeLeft = await waitFor(this.calls.waiting, this.timeLeft, isAwaitedWaiter);
    this.timeLeft = await waitFor(this.calls.holding, this.timeLeft);
  }
}

/** The process may end before these calls can report their loss. */
function warnOfHolders(holding: CallList): void {
  const labels = new Set<string>();
  for (let call = holding.first; call !== undefined; call = call.next) {
    if (!call.isLost) labels.add(call.facts.event.label);
  }
  if (labels.size === 0) return;
  new Logger('DistributedLock').warn(
    `The shut-down ends the locks of ${[...labels].join(', ')}. To let such calls finish, raise shutdownTimeout in ` +
      'LockModule.forRoot(), or stop them when the application closes.',
  );
}

/** For how long calls may wait during the shut-down (milliseconds). */
const LAST_WAIT = 1_000;

/** Servers without a running request close sooner. */
const SERVERS_CLOSE_MS = 250;

const POLL_INTERVAL = 20;

type CallTest = (call: RunningCall) => boolean;

const isOrdinary: CallTest = ({ facts }) => facts.wait === undefined;

/** Whether the list has calls from before a time that pass the test, and have not lost their locks. */
function hasCalls(list: CallList, before: number, counts?: CallTest): boolean {
  // The first call is the oldest.
  for (let call = list.first; call !== undefined && call.since <= before; call = call.next) {
    if (!call.isLost && counts?.(call) !== false) return true;
  }
  return false;
}

/** Waits until the calls that are in the list now have left it, or lost their locks. Returns what is left of the limit, in milliseconds. */
function waitFor(list: CallList, limit: number, counts?: CallTest): Promise<number> {
  const now = performance.now();
  return waitWhile(() => hasCalls(list, now, counts), limit);
}

async function waitWhile(isAnyLeft: () => boolean, limit: number): Promise<number> {
  let left = limit;
  while (left > 0 && isAnyLeft()) {
    const pausedAt = performance.now();
    await sleep(Math.min(POLL_INTERVAL, left));
    // Each pause counts, even if a test has stopped the clock.
    left -= Math.max(POLL_INTERVAL, performance.now() - pausedAt);
  }
  return Math.max(0, left);
}
