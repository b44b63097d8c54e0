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
import type { CallFacts } from './lock-call.js';
import type { CallList, RunningCalls } from './running-calls.js';

/**
 * The end of an application. Locks work until its servers and workers are closed, so that requests and jobs can finish. But calls
 * wait for a lock for about a second at most.
 *
 *     SIGTERM ─► finishCalls ──────────────────────► servers close ─► close
 *                the waiters have another second     requests end     the last holders finish,
 *                the holders have `shutdownTimeout`                   the strategies close
 */
export class ShutDown {
  private readonly controller = new AbortController();
  /** How long the shut-down may still wait for holders (milliseconds). */
  private timeLeft: number;
  private isClosing = false;
  /** Delays refused calls. They share it, because overlapping timers would keep the process alive for ever. */
  private refusalPause: Promise<void> | undefined;

  constructor(
    private readonly calls: RunningCalls,
    private readonly strategies: LockStrategyProvider,
  ) {
    this.timeLeft = strategies.shutdownTimeout;
    // Every leader adds a listener, and Node warns of more than ten.
    setMaxListeners(0, this.signal);
  }

  /** Aborts when the shut-down begins. */
  get signal(): AbortSignal {
    return this.controller.signal;
  }

  async finishCalls(): Promise<void> {
    this.controller.abort();
    const timeLeft = await waitFor(this.calls.waiting, LAST_WAIT);
    if (timeLeft === 0) this.strategies.rejectWaiters();
    await this.waitForCalls();
  }

  async close(): Promise<void> {
    this.isClosing = true;
    // One holder may have used up the time of all.
    this.timeLeft = Math.max(this.timeLeft, Math.min(this.strategies.shutdownTimeout, LAST_WAIT));
    await this.waitForCalls();
    warnOfHolders(this.calls.holding);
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

  /** Waits for the calls that exist at this moment, until their time is over. */
  private async waitForCalls(): Promise<void> {
    // A rejected call must still leave the queue in the store.
    this.timeLeft = await waitFor(this.calls.waiting, this.timeLeft);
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

const POLL_INTERVAL = 20;

/** Waits until the calls that are in the list now have left it, or lost their locks. Returns what is left of the limit, in milliseconds. */
async function waitFor(list: CallList, limit: number): Promise<number> {
  const now = performance.now();
  const isAnyLeft = (): boolean => {
    // The first call is the oldest.
    for (let call = list.first; call !== undefined && call.since <= now; call = call.next) {
      if (!call.isLost) return true;
    }
    return false;
  };
  let left = limit;
  while (left > 0 && isAnyLeft()) {
    const pausedAt = performance.now();
    await sleep(Math.min(POLL_INTERVAL, left));
    // Each pause counts, even if a test has stopped the clock.
    left -= Math.max(POLL_INTERVAL, performance.now() - pausedAt);
  }
  return Math.max(0, left);
}
