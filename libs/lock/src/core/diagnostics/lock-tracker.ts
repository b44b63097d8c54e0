import { randomUUID } from 'node:crypto';
import {
  LockBusyError,
  LockLostError,
  LockUnavailableError,
  RELEASED_BY_FORCE,
} from '../../contracts/lock-error.js';
import type { LockEvent } from '../../contracts/lock-events.js';
import { isLost, type StrategyLease } from '../../contracts/lock-strategy.js';
import type { RunningLock } from '../../contracts/internal/running-locks.js';
import { heldKeys, type Frame } from '../call-tree/frames.js';
import type { Hold } from '../call-tree/hold.js';
import { CallHistory, LEADER, type TemplateHistory } from './call-history.js';
import type { HoldingCall } from '../call/holding-call.js';
import type { KeyRequest } from '../call/call-spec.js';

/** One call and one lock. The call waits for the lock, then holds it. Times are of `performance.now()`. */
export class TrackedLock {
  /** When it began to wait. A pause moves it. */
  startedAt = performance.now();
  /** When it last stopped waiting, because its call waits for another key first. */
  pausedAt = 0;
  /** When the call got the lock. 0 while it waits. */
  takenAt = 0;
  /** When its long wait was last logged. 0 if it was not. */
  loggedAt = 0;
  /** Milliseconds of its wait in which the event loop was blocked, so that it could not take a free lock. */
  blockedFor = 0;
  /** Whether it was logged that its transaction stands still. */
  isStallLogged = false;
  lease: StrategyLease | undefined;
  hold: Hold | undefined;
  /** Knows whether the method threw. Undefined until the call has all its locks. */
  work: Pick<HoldingCall, 'hasFailed' | 'failure' | 'poolWait'> | undefined;
  next: TrackedLock | undefined;
  previous: TrackedLock | undefined;

  constructor(
    readonly facts: KeyRequest,
    readonly history: CallHistory,
    readonly template: TemplateHistory,
    readonly frame: Frame | undefined,
  ) {}

  /** When it began to hold its lock, or else to wait for it. */
  get since(): number {
    return this.takenAt || this.startedAt;
  }

  /** Whether it lost its lock, and still runs. */
  get isLost(): boolean {
    return this.lease !== undefined && isLost(this.lease);
  }

  /** Whether its lock was released by force, as far as its strategy knows. */
  get isForced(): boolean {
    const loss: unknown = this.isLost ? this.lease?.signal.reason : undefined;
    return loss instanceof LockLostError && loss.reason === RELEASED_BY_FORCE;
  }

  /** The locks that its async context holds. */
  get held(): readonly string[] {
    return heldKeys(this.frame);
  }
}

/** Calls, the oldest first. Linked, because a `Set` costs a free lock ten times as much. */
export class CallList {
  first: TrackedLock | undefined;
  last: TrackedLock | undefined;
  size = 0;

  add(call: TrackedLock): void {
    this.size += 1;
    call.previous = this.last;
    if (this.last === undefined) this.first = call;
    else this.last.next = call;
    this.last = call;
  }

  delete(call: TrackedLock): void {
    const { previous, next } = call;
    this.size -= 1;
    if (previous === undefined) this.first = next;
    else previous.next = next;
    if (next === undefined) this.last = previous;
    else next.previous = previous;
    call.next = call.previous = undefined;
  }

  /** The calls that came into the list before a time. */
  *before(time: number): Iterable<TrackedLock> {
    for (let call = this.first; call !== undefined && call.since < time; call = call.next) yield call;
  }

  forEach(run: (call: TrackedLock) => void): void {
    for (let call = this.first; call !== undefined; call = call.next) run(call);
  }
}

/** The holders that got their lock by `acquire()` or `tryAcquire()`. By key, because each refused call asks, and there may be thousands. */
export class AcquiredLocks {
  private readonly byKey = new Map<string, Set<TrackedLock>>();

  add(holder: TrackedLock): void {
    if (!isAcquired(holder)) return;
    const { key } = holder.facts.request;
    this.byKey.getOrInsertComputed(key, () => new Set<TrackedLock>()).add(holder);
  }

  delete(holder: TrackedLock): void {
    if (!isAcquired(holder)) return;
    const { key } = holder.facts.request;
    const holders = this.byKey.get(key);
    holders?.delete(holder);
    if (holders?.size === 0) this.byKey.delete(key);
  }

  /** Whether one of them has the lock that a call wants. */
  has({ strategy, request }: KeyRequest): boolean {
    for (const holder of this.byKey.get(request.key) ?? [])
      if (holder.facts.strategy === strategy && !holder.isLost) return true;
    return false;
  }
}

function isAcquired({ facts: { call } }: TrackedLock): boolean {
  return call.label === 'LockService.acquire' || call.label === 'LockService.tryAcquire';
}

/** The calls that wait for a lock or hold one in this process, and what they did lately: for people. */
export class LockTracker {
  /** Identifies the application to others, of which a process can have several. */
  readonly application = randomUUID();
  readonly startedAt = performance.now();
  readonly waiting = new CallList();
  readonly holding = new CallList();
  readonly acquired = new AcquiredLocks();
  private readonly histories = new Map<string, CallHistory>();

  /** Without leaders and their followers, which hold and wait for ever on purpose. */
  *[Symbol.iterator](): Iterator<RunningLock> {
    for (const list of [this.holding, this.waiting]) {
      for (let call = list.first; call !== undefined; call = call.next) {
        const { event } = call.facts;
        if (event.label !== LEADER) yield { event, takenAt: call.takenAt || undefined };
      }
    }
  }

  /** Per strategy, because two of them can lock the same key. */
  historyOf(strategy: string): CallHistory {
    return this.histories.getOrInsertComputed(strategy, () => new CallHistory());
  }

  began(facts: KeyRequest, frame?: Frame): TrackedLock {
    const history = this.historyOf(facts.event.strategy);
    const call = new TrackedLock(facts, history, history.templateHistoryOf(facts), frame);
    this.waiting.add(call);
    return call;
  }

  /** Takes a waiter off the list until {@link resume}. That time doesn't count as its wait. */
  pause(call: TrackedLock): void {
    this.waiting.delete(call);
    call.pausedAt = performance.now();
  }

  resume(call: TrackedLock): void {
    call.startedAt += performance.now() - call.pausedAt;
    this.waiting.add(call);
  }

  taken(call: TrackedLock, lease: StrategyLease): void {
    this.waiting.delete(call);
    call.takenAt = performance.now();
    call.lease = lease;
    this.holding.add(call);
    this.acquired.add(call);
    call.history.taken(call);
  }

  /** The call got no lock. */
  refused(call: TrackedLock, error: unknown): void {
    this.waiting.delete(call);
    if (error instanceof LockBusyError) call.history.turnedAway(call);
    if (error instanceof LockUnavailableError) call.history.failed(call, error);
  }

  /** The lock was released, or its release failed. */
  ended(call: TrackedLock, isLost: boolean): void {
    this.holding.delete(call);
    this.acquired.delete(call);
    call.history.ended(call, isLost, isLost && call.isForced);
  }

  /** Another server has claimed the tick of a job. */
  ranElsewhere(event: LockEvent): void {
    this.historyOf(event.strategy).skipped(event);
  }
}
