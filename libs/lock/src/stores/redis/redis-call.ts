import { setTimeout as sleep } from 'node:timers/promises';
import { isConfirmation } from '../../contracts/internal/lease-confirmation.js';
import {
  LockBusyError,
  LockLostError,
  LockNotOwnedError,
  LockUnavailableError,
  type LockErrorContext,
} from '../../contracts/lock-error.js';
import { MIN_RESPONSE_TIME_MS, type LockRequest, type StrategyLease } from '../../contracts/lock-strategy.js';
import type { Caller, Refusal } from './core/lock-core.types.js';
import { AWAIT_REDIS_ADVICE } from './explain-failure.js';
import { describeInstance } from './strategy-instance-id.js';
import type { LockRoute } from './lock-route.js';
import type { Alarm } from './lock-route.types.js';

/**
 * How long a non-waiting call gives Redis to reply (milliseconds). That includes a second try on a new connection.
 * It is also how long a confirmation waits for a new connection, counted from the loss of the old one.
 */
const REPLY_TIMEOUT_MS = 1_000;

/**
 * How often a call whose wait is over looks for a late reply. It ignores shorter blocks of the event loop.
 * It is also how often a confirmation looks for its new connection.
 */
const REPLY_POLL_MS = 10;

/** Gets an error if Redis did not do it. */
type Outcome = (failure: Error | undefined) => void;

/** One call of `redisLock()`. The object first waits for the lock, and then serves as the call's lease. */
export class RedisCall implements Caller, StrategyLease {
  readonly waits: boolean;
  readonly ttl: number;
  holdAtLeast: number;
  readonly limit: number;
  readonly releasesInBackground = true;
  token = 0;
  private readonly startedAt: number;
  /** Milliseconds of its `waitTime` that passed before its command could leave. */
  private unsentFor = 0;
  private alarm: Alarm | undefined;
  private controller: AbortController | undefined;
  private loss: LockLostError | undefined;
  private releasing: Promise<void> | undefined;
  private onReleased: Outcome | undefined;
  private onExtended: Outcome | undefined;
  private extending: Promise<unknown> | undefined;
  private onAborted: (() => void) | undefined;

  constructor(
    private readonly request: LockRequest,
    private readonly strategy: string,
    /** All calls of this process that wait or hold a lock. */
    private readonly calls: Set<RedisCall>,
    private readonly route: LockRoute,
    private resolve: ((lease: StrategyLease) => void) | undefined,
    private reject: ((error: unknown) => void) | undefined,
  ) {
    const { waitTime, ttl, holdAtLeast, limit = 1, signal } = request;
    this.waits = waitTime > 0;
    this.ttl = ttl;
    this.holdAtLeast = holdAtLeast;
    this.limit = limit;
    const { clock } = route;
    this.startedAt = clock.now();
    // The command leaves when this turn of the event loop ends, perhaps after long work.
    if (!this.waits) clock.afterTurn(() => this.waitUntil(clock.now() + REPLY_TIMEOUT_MS));
    else if (waitTime !== Infinity) {
      this.waitUntil(this.startedAt + waitTime);
      clock.afterTurn(() => (this.unsentFor = clock.now() - this.startedAt));
    }
    if (signal !== undefined) {
      this.onAborted = () => this.giveUp(signal.reason);
      signal.addEventListener('abort', this.onAborted, { once: true });
    }
    calls.add(this);
  }

  // While it waits.

  get isWaiting(): boolean {
    return this.token === 0;
  }

  giveUp(error: unknown): void {
    this.route.giveUp(this);
    this.fail(error);
  }

  granted(token: number): void {
    this.token = token;
    this.resolve?.(this);
    this.stopWaiting();
  }

  refused(refusal: Refusal): void {
    if (!refusal.busy) {
      const { error } = refusal;
      const next = this.route.isConnected
        ? AWAIT_REDIS_ADVICE
        : 'Check address, password and TLS, and that Redis runs.';
      return this.fail(this.unavailable(error.message, error, next));
    }
    const { clock } = this.route;
    const { holder, remainingGracePeriod = this.route.remainingGracePeriod } = refusal;
    this.fail(
      new LockBusyError({
        ...this.context,
        waited: clock.now() - this.startedAt,
        ...(holder === undefined ? {} : { holder: describeInstance(holder) }),
        ...(remainingGracePeriod === 0 ? {} : { remainingGracePeriod }),
      }),
    );
  }

  /**
   * A blocked event loop can use up the wait before a healthy Redis could reply. "Unavailable" would then let
   * `whenUnavailable: 'run'` run beside a holder. So a call without a reply waits longer by the blocked time, once.
   * For the same reason, a remainder of a wait has {@link MIN_RESPONSE_TIME_MS} for its reply.
   *
   * @param replyBy - the end of that extra time
   */
  private waitUntil(time: number, replyBy?: number): void {
    if (this.reject === undefined) return;
    const { route } = this;
    const timeOut = (): void => {
      if (this.reject === undefined) return;
      const now = route.clock.now();
      const earliest = this.request.isRestOfWait === true ? this.startedAt + MIN_RESPONSE_TIME_MS : now;
      const endsAt =
        replyBy ?? Math.max(earliest, now + Math.min(this.unsentFor + now - time, REPLY_TIMEOUT_MS));
      if (now + REPLY_POLL_MS > endsAt || route.isBusyFor(this)) this.refused(route.giveUp(this));
      else this.waitUntil(now + REPLY_POLL_MS, endsAt);
    };
    // After a pause of the process, Node runs timers before it reads replies that have arrived.
    this.alarm = route.clock.at(time, () => setImmediate(timeOut));
  }

  // While it holds the lock.

  get key(): string {
    return this.request.key;
  }

  /** Without the claim of its tick, or its own key, a job would run twice. A wrapper of the strategy may prefix the keys. */
  get isAlwaysRestored(): boolean {
    return this.request.isFixedJobKey === true || this.key.includes('@tick:');
  }

  /** Made on first use, because most locks are short. */
  get signal(): AbortSignal {
    this.controller ??= new AbortController();
    this.expire();
    return this.controller.signal;
  }

  get isLost(): boolean {
    this.expire();
    return this.loss !== undefined;
  }

  get remaining(): number {
    return this.route.remaining(this);
  }

  /** One after the other, so that each reply belongs to its request. */
  extend(duration: number): Promise<void> {
    const send = isConfirmation(this.signal, duration)
      ? () => this.confirm()
      : () => this.extendNow(duration);
    const extended = (this.extending ?? Promise.resolve()).then(send);
    this.extending = extended.catch(() => undefined);
    return extended;
  }

  release(): Promise<void> {
    this.calls.delete(this);
    this.releasing ??= this.loss === undefined ? this.releaseNow() : Promise.resolve();
    return this.releasing;
  }

  releaseUnused(): Promise<void> {
    this.holdAtLeast = 0;
    return this.release();
  }

  /** From now on another call may hold the lock. */
  lost(reason: string): void {
    const loss = new LockLostError(reason, this.context);
    this.loss = loss;
    this.calls.delete(this);
    // Listeners of the application may call this lock again, and the core must have returned before.
    queueMicrotask(() => this.controller?.abort(loss));
  }

  released(failure: Error | undefined): void {
    this.onReleased?.(failure);
  }

  extended(failure: Error | undefined): void {
    this.onExtended?.(failure);
  }

  /** Notices that the lease is over, though its timer is late because the event loop was blocked. */
  private expire(): void {
    if (this.loss === undefined && this.releasing === undefined && this.remaining === 0) this.route.tick();
    if (this.loss !== undefined) this.controller?.abort(this.loss);
  }

  private get context(): LockErrorContext {
    return { key: this.key, strategy: this.strategy };
  }

  private fail(error: unknown): void {
    this.calls.delete(this);
    this.reject?.(error);
    this.stopWaiting();
  }

  private stopWaiting(): void {
    this.alarm?.stop();
    // Otherwise V8 keeps ended calls for a while, and garbage takes up to a third of a free lock's CPU time.
    this.alarm = this.resolve = this.reject = undefined;
    if (this.onAborted !== undefined) this.request.signal?.removeEventListener('abort', this.onAborted);
  }

  /** Like a non-waiting call, a confirmation outlasts one lost connection, and fails if no new one can be made. */
  private async confirm(): Promise<void> {
    try {
      await this.extendNow(0);
    } catch (error) {
      // Read once, because connections that open and break between two polls would move it for ever.
      const deadline = this.connectionDeadline;
      if (!this.expectsConnection(deadline)) throw error;
      do await sleep(REPLY_POLL_MS);
      while (this.expectsConnection(deadline));
      await this.extendNow(0);
    }
  }

  /** Counts from the loss, so that the waits of many steps don't add up. It is in the past unless a connection is being replaced. */
  private get connectionDeadline(): number {
    return (this.route.server?.reconnectingSince ?? -Infinity) + REPLY_TIMEOUT_MS;
  }

  private expectsConnection(deadline: number): boolean {
    return this.loss === undefined && this.route.clock.now() < Math.min(deadline, this.connectionDeadline);
  }

  private async extendNow(duration: number): Promise<void> {
    this.throwIfLost();
    if (this.releasing !== undefined) {
      throw new LockNotOwnedError(
        `The lock on "${this.key}" was released and can't be extended. Extend it before release().`,
        this.context,
      );
    }
    const failure = await new Promise<Error | undefined>((resolve) => {
      this.onExtended = resolve;
      this.route.extend(this, duration);
    });
    // It may have been lost meanwhile.
    this.throwIfLost();
    if (failure !== undefined) {
      throw this.unavailable(
        `extending failed (${failure.message})`,
        failure,
        'The lock is held until lease.signal aborts.',
      );
    }
  }

  private throwIfLost(): void {
    if (this.loss !== undefined) throw this.loss;
  }

  private releaseNow(): Promise<void> {
    return new Promise((resolve, reject) => {
      this.onReleased = (failure) => {
        if (failure === undefined) return resolve();
        const next = 'It is sent again when Redis is available. Otherwise the lock expires by itself.';
        reject(this.unavailable(`the release is not confirmed (${failure.message})`, failure, next));
      };
      this.route.release(this);
    });
  }

  private unavailable(what: string, cause: Error, next: string): LockUnavailableError {
    return new LockUnavailableError(`${what}. ${next}`, { ...this.context, cause });
  }
}
