import { Logger } from '@nestjs/common';
import type { LockRequest, LockStrategy } from '../../contracts/lock-strategy.js';
import type { CallList, RunningCall } from './running-calls.js';
import { adviceOnPool } from './wait-advice.js';

/** Calls with a shorter `waitTime` are not watched (milliseconds). */
const MIN_WAIT_TIME = 1_000;

/** At most one warning per method in this time, so that a contended key can't fill the log (milliseconds). */
const WARNING_INTERVAL = 10_000;

/** Milliseconds between two checks of the waiting calls. */
const LOOK_INTERVAL = 100;

/**
 * Warns when a call has waited half its `waitTime`, with the holder and the length of the queue. And when a holder's transaction has
 * stood still for as long, because it may be waiting for itself.
 */
export class SlowWaits {
  private readonly logger = new Logger('DistributedLock');
  private readonly quietUntil = new Map<string, number>();
  /** Each method is told once, because it may only be slow. */
  private readonly stalledMethods = new Set<string>();
  /** One timer for all waits: a timer per wait would cost every call more than all other work here. */
  private timer: NodeJS.Timeout | undefined;

  constructor(
    private readonly waiting: CallList,
    private readonly holding?: CallList,
  ) {}

  /** Starts the timer that checks the waiting calls, unless it runs already. */
  watch({ facts: { request } }: RunningCall): void {
    if (this.timer !== undefined || !isWorthWatching(request)) return;
    this.timer = setInterval(() => this.look(), LOOK_INTERVAL).unref();
  }

  private look(): void {
    const now = performance.now();
    let isNeeded = false;
    this.waiting.forEach((call) => {
      const { request } = call.facts;
      if (call.isLogged || !isWorthWatching(request)) return;
      isNeeded = true;
      const waited = now - call.startedAt;
      if (waited < request.waitTime / 2) return;
      call.isLogged = true;
      void this.warn(call, waited);
    });
    this.holding?.forEach((call) => {
      const { request } = call.facts;
      const transaction = call.hold?.transaction ?? call.hold?.lender?.transaction;
      const stalledFor = transaction?.stalledFor;
      if (call.isStallLogged || stalledFor === undefined || !isWorthWatching(request)) return;
      isNeeded = true;
      call.isStallLogged = stalledFor >= request.waitTime / 2;
      if (call.isStallLogged) this.warnOfStall(call, stalledFor, transaction?.wording?.handle);
    });
    if (isNeeded) return;
    clearInterval(this.timer);
    this.timer = undefined;
  }

  private async warn({ facts: call, frame, startedAt }: RunningCall, waited: number): Promise<void> {
    const { label, key, template } = call.event;
    const now = performance.now();
    if (now < (this.quietUntil.get(label) ?? 0)) return;
    this.quietUntil.set(label, now + WARNING_INTERVAL);
    const advice = adviceOnPool(frame, startedAt) ?? USUAL_ADVICE;
    const facts = await holderAndQueue(call.strategy, key);
    // The template where there is one, because keys can have personal data.
    this.logger.warn(
      `${label} has waited ${(waited / 1_000).toFixed(1)} s for ${template ?? key}` +
        (facts === undefined
          ? ". The lock store can't say who has the lock: it may be down."
          : `${facts}. ${advice}`),
    );
  }

  private warnOfStall(
    { facts: { event } }: RunningCall,
    stalledFor: number,
    handle = 'that transaction',
  ): void {
    if (this.stalledMethods.has(event.label)) return;
    this.stalledMethods.add(event.label);
    this.logger.warn(
      `${event.label} holds ${event.template ?? event.key}, and its transaction has had no query for ` +
        `${(stalledFor / 1_000).toFixed(1)} s. If it hangs, ${OWN_ROW}. Send that query through ${handle}.`,
    );
  }
}

const OWN_ROW =
  'a likely cause is a query outside the transaction that waits for a row which its own caller has locked in that transaction';

const USUAL_ADVICE =
  'If that is usual, make the work shorter, lock less, or lower waitTime so that calls fail sooner. ' +
  `If the holder hangs in a transaction, ${OWN_ROW}.`;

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
