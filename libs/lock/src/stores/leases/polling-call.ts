/** The wait of one call for a lock in a lease store. Such a store can't notify waiters, so the call polls. */
import { LockBusyError, LockUnavailableError } from '../../contracts/lock-error.js';
import type { LockRequest } from '../../contracts/lock-strategy.js';
import type { LeaseAnswer, StoredLease } from './lease-store.js';
import type { LocalCalls } from './local-waiters.js';
import type { OwnerGenerator } from './lease-owners.js';
import type { StoreAccess } from './store-wrapper.js';
import type { Grant } from './store-lease.js';

/** How long the calls of one process may pass a lock to each other before other processes get a chance. */
const MAX_STREAK_MS = 1_000;

/** How often a call at least tries again after its wait while the store is undecided, and the longest pause before each try. */
const MIN_TIE_BREAKS = 5;
const TIE_BREAK_PAUSE_MS = 30;

/** The first pause of a call that is next, which then grows. */
const MIN_PAUSE_MS = 1;

/** The shortest pause after a failure, because each try may open a connection. */
const FAILURE_PAUSE_MS = 100;

/** A call that has waited longer for another call's try fails with that. On a silent store, its own would take as long again. */
const MAX_FRESH_WAIT_MS = 500;

/** What the waiters of one strategy share. */
export interface Polling {
  readonly store: StoreAccess;
  readonly owners: OwnerGenerator;
  /** The range of a pause between two tries (milliseconds). */
  readonly minPause: number;
  readonly maxPause: number;
  /** Whether the store itself gives other processes their turn. */
  readonly queues: boolean;
}

/** One call that polls the store until it has the lock or gives up. */
export class PollingCall {
  /** Whether it has the mutex of its key. Its lease or its strategy leaves that. */
  hasTurn = false;
  private readonly askedAt = performance.now();
  private readonly endsAt: number;
  /** Why the call doesn't want the lock any more. */
  private ending: { readonly reason: Error } | undefined;
  private stored: StoredLease;
  /** Whether the store may have the lock for {@link stored}, though the call has no use for it: a reply was lost or late. */
  private isInDoubt = false;
  private wasRefused = false;
  /** Since when the store keeps the lock for this call. */
  private nextSince: number | undefined;

  constructor(
    private readonly polling: Polling,
    private readonly request: LockRequest,
    private readonly calls: LocalCalls,
  ) {
    this.endsAt = this.askedAt + request.waitTime;
    this.stored = { key: request.key, owner: polling.owners.next() };
  }

  /** Makes {@link wait} reject, once its pending try has got a response and is undone. */
  end(reason: Error): void {
    this.ending ??= { reason };
    if (this.hasTurn) this.calls.wake?.();
  }

  async wait(): Promise<Grant> {
    const { calls, request } = this;
    this.hasTurn = calls.mutex.tryEnter() || (await calls.mutex.enter({ ...request, limit: 1 }));
    if (!this.hasTurn) await this.awaitVerdict();
    try {
      if (!this.polling.queues) await this.endLongStreak();
      return await this.compete();
    } catch (error) {
      // In the background, because a store that has failed would keep the caller waiting a second time.
      if (this.isInDoubt) void this.polling.store.abandon(this.stored, 0, this.longest);
      throw error;
    }
  }

  /** For how long the store keeps a new lock: no other call gets it before `holdAtLeast`, even if its holder dies at once. */
  private get longest(): number {
    return Math.max(this.request.ttl, this.request.holdAtLeast);
  }

  /**
   * For a call whose wait ended behind another call of its process. That one may only be waiting for the store, so "busy" needs
   * its response, to a try that is not older than this wait. Resolves if the turn has become free instead.
   */
  private async awaitVerdict(): Promise<void> {
    const { calls } = this;
    const since = performance.now();
    while (!calls.mutex.tryEnter()) {
      this.checkWanted();
      if ((calls.lease?.remaining ?? 0) > 0) throw this.busy(this.polling.owners.process);
      const { sentAt = -Infinity, holder, failure } = await calls.nextResult();
      if (sentAt >= since) throw failure ?? this.busy(holder);
      if (failure !== undefined && performance.now() - since > MAX_FRESH_WAIT_MS) throw failure;
    }
    this.hasTurn = true;
  }

  /** Other processes notice a free lock only when they poll. This pause lets each of them try once. */
  private async endLongStreak(): Promise<void> {
    const { calls } = this;
    if (performance.now() - (calls.streakSince ?? Infinity) <= MAX_STREAK_MS) return;
    await this.pause(Math.min(this.polling.maxPause, this.endsAt - performance.now()));
    calls.streakSince = undefined;
  }

  /** Tries until the wait is over, and once more then. */
  private async compete(): Promise<Grant> {
    const { calls } = this;
    let tieBreaks = 0;
    let decidedAt: number | undefined;
    for (;;) {
      this.checkWanted();
      const sentAt = performance.now();
      const response = await this.attempt().catch(failureOf);
      if ('stored' in response) return response;
      this.checkWanted();
      calls.streakSince = undefined;
      const timeLeft = this.endsAt - performance.now();
      this.wasRefused = !(response instanceof Error);
      if (response instanceof Error) {
        calls.tell({ sentAt, failure: response });
        if (timeLeft <= 0 || this.request.isPatient === true) throw response;
        await this.pause(Math.min(Math.max(this.randomPause(), FAILURE_PAUSE_MS), timeLeft));
      } else if (response.undecidedFor === undefined) {
        calls.tell({ sentAt, holder: response.holder });
        if (timeLeft <= 0) throw this.busy(response.holder);
        await this.pause(Math.min(this.pauseAfter(response), timeLeft));
      } else {
        if (timeLeft <= 0) {
          decidedAt ??= performance.now() + response.undecidedFor;
          tieBreaks += 1;
          if (tieBreaks > MIN_TIE_BREAKS && sentAt > decidedAt) throw this.busy(response.holder);
        }
        await this.pause(Math.min(this.pauseAfter(response), Math.random() * TIE_BREAK_PAUSE_MS));
      }
    }
  }

  private async attempt(): Promise<Grant | LeaseAnswer> {
    const { store } = this.polling;
    const { key, ttl } = this.request;
    if (this.isInDoubt) await this.undo();
    const { stored, wasRefused } = this;
    const now = performance.now();
    const [waited, patience] = [now - this.askedAt, Math.max(0, this.endsAt - now)];
    let elapsed = stopwatch();
    this.isInDoubt = true;
    // Only for one ttl, because the store may get this after the call has given up.
    const response = await store.take({
      key,
      owner: stored.owner,
      duration: ttl,
      waited,
      patience,
      wasRefused,
    });
    this.isInDoubt = response.isTaken;
    if (!response.isTaken) return response;

    const took = elapsed();
    const isLate = took > ttl / 2;
    let isKept = true;
    if (this.ending === undefined && (isLate || this.longest > ttl)) {
      elapsed = stopwatch();
      const renewed = store.renew(stored, this.longest);
      isKept = await (isLate ? renewed.catch(() => false) : renewed);
    }
    const remaining = this.longest - elapsed();
    if (this.ending === undefined && isKept && remaining >= ttl / 2) {
      this.isInDoubt = false;
      return { stored, token: response.token, remaining };
    }
    await this.undo();
    const reason = `its answers took ${Math.round(Math.max(took, elapsed()))} ms of a ttl of ${ttl} ms`;
    throw store.unavailable(key, isKept || isLate ? reason : 'it lost the lock as soon as it had given it');
  }

  /** Later tries get a new owner, so that a copy of this release that arrives late can't free their lock. */
  private async undo(): Promise<void> {
    await this.polling.store.release(this.stored, 0);
    this.stored = { key: this.request.key, owner: this.polling.owners.next() };
    this.isInDoubt = false;
  }

  /** The lock is idle from its release until the next call polls, so that call polls sooner. */
  private pauseAfter({ isNext }: LeaseAnswer): number {
    this.nextSince = isNext ? (this.nextSince ?? performance.now()) : undefined;
    const soon = Math.max(MIN_PAUSE_MS, (performance.now() - (this.nextSince ?? -Infinity)) / 2);
    return Math.min(soon, this.randomPause());
  }

  private randomPause(): number {
    const { minPause, maxPause } = this.polling;
    return minPause + (maxPause - minPause) * Math.random();
  }

  private async pause(duration: number): Promise<void> {
    if (this.ending === undefined) await this.calls.pause(duration);
  }

  private checkWanted(): void {
    if (this.ending !== undefined) throw this.ending.reason;
  }

  private busy(holder: string | undefined): LockBusyError {
    const { strategy } = this.polling.store;
    return new LockBusyError({
      key: this.request.key,
      strategy,
      holder,
      waited: performance.now() - this.askedAt,
    });
  }
}

/** Returns an error that a later try may not have, and throws the others. */
function failureOf(error: unknown): Error {
  if (error instanceof LockUnavailableError) return error;
  throw error;
}

/** Reads two clocks: one stops while the machine is suspended, the other can be set back. */
function stopwatch(): () => number {
  const [began, beganByWallClock] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - began, Date.now() - beganByWallClock);
}
