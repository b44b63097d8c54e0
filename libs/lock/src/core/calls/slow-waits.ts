import { Logger } from '@nestjs/common';
import type { LockEvent } from '../../contracts/lock-events.js';
import type { LockRequest, LockStrategy } from '../../contracts/lock-strategy.js';
import type { CallList, RunningCall } from './running-calls.js';

/** Calls with a shorter `waitTime` are not watched (milliseconds). */
const MIN_WAIT_TIME = 1_000;

/** At most one warning per method in this time, so that a contended key can't fill the log (milliseconds). */
const WARNING_INTERVAL = 10_000;

/** Milliseconds between two checks of the waiting calls. */
const LOOK_INTERVAL = 100;

/** Warns when a call has waited half its `waitTime`, with the holder and the length of the queue. */
export class SlowWaits {
  private readonly logger = new Logger('DistributedLock');
  private readonly quietUntil = new Map<string, number>();
  /** One timer for all waits: a timer per wait would cost every call more than all other work here. */
  private timer: NodeJS.Timeout | undefined;

  constructor(private readonly waiting: CallList) {}

  /** Starts the timer that checks the waiting calls, unless it runs already. */
  watch({ facts: { request } }: RunningCall): void {
    if (this.timer !== undefined || !isWorthWatching(request)) return;
    this.timer = setInterval(() => this.look(), LOOK_INTERVAL).unref();
  }

  private look(): void {
    const now = performance.now();
    let isNeeded = false;
    this.waiting.forEach((call) => {
      const { event, request, strategy } = call.facts;
      if (call.isLogged || !isWorthWatching(request)) return;
      isNeeded = true;
      const waited = now - call.startedAt;
      if (waited < request.waitTime / 2) return;
      call.isLogged = true;
      void this.warn(strategy, event, waited);
    });
    if (isNeeded) return;
    clearInterval(this.timer);
    this.timer = undefined;
  }

  private async warn(
    strategy: LockStrategy,
    { label, key, template }: LockEvent,
    waited: number,
  ): Promise<void> {
    const now = performance.now();
    if (now < (this.quietUntil.get(label) ?? 0)) return;
    this.quietUntil.set(label, now + WARNING_INTERVAL);
    const facts = await holderAndQueue(strategy, key);
    // The template where there is one, because keys can have personal data.
    this.logger.warn(
      `${label} has waited ${(waited / 1_000).toFixed(1)} s for ${template ?? key}` +
        (facts === undefined
          ? ". The lock store can't say who has the lock: it may be down."
          : `${facts}. If that is usual, make the work shorter, lock less, or lower waitTime so that calls fail sooner.`),
    );
  }
}

function isWorthWatching({ waitTime }: LockRequest): boolean {
  return waitTime >= MIN_WAIT_TIME && waitTime !== Infinity;
}

/** Undefined when the store doesn't answer. The call itself fails with the reason. */
async function holderAndQueue(strategy: LockStrategy, key: string): Promise<string | undefined> {
  try {
    const state = await strategy.inspect?.(key);
    if (state === undefined) return '';
    const [oldest, ...others] = state.holders;
    const holder = oldest === undefined ? '' : `, held by ${oldest.name}${heldFor(oldest.since)}`;
    const more = others.length === 0 ? '' : ` and ${others.length} more`;
    return `, ${state.waiters.length} in the queue${holder}${more}`;
  } catch {
    return undefined;
  }
}

/** Compares the store's clock with ours: exact enough for people. */
function heldFor(since: Date | undefined): string {
  return since === undefined
    ? ''
    : ` for ${(Math.max(0, Date.now() - since.getTime()) / 1_000).toFixed(1)} s`;
}
