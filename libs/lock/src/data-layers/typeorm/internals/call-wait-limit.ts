import { MAX_TIMER_MS } from '../../../utils/with-timeout.js';
import { MIN_RESPONSE_TIME_MS } from '../../../contracts/lock-strategy.js';

/**
 * Tracks how long one call may still wait, and ends the wait early when the call's signal aborts or the strategy shuts down.
 *
 * There are two limits. `waitTime` limits the wait for the *lock*. The time to reach the *database*, which means to get a connection and a
 * response, is at least `connectTimeout`. Even a call with `waitTime: 0` needs that time.
 */
export class WaitLimit {
  /** The error with which the wait was aborted, by the call's signal or by a shutdown. Undefined until then. */
  reason: Error | undefined;
  private startedAt = performance.now();
  /** When the current `connectTimeout` began, in milliseconds since the start of the wait. */
  private connectTimeoutFrom = 0;
  /** When the extra time of {@link allowLateResponse} ends, in milliseconds since the start of the wait. */
  private lateResponseUntil = 0;
  private readonly onSignal = (): void => this.abort(this.signal?.reason as Error);
  /** Ends the current wait. A call waits for one thing at a time. */
  private giveUp: ((reason: Error) => void) | undefined;

  /** Starts measuring a wait. The defaults suit a statement that waits for no lock: it gets 5 seconds to reach the database. */
  constructor(
    readonly waitTime = 0,
    readonly connectTimeout = 5_000,
    private readonly signal?: AbortSignal,
  ) {
    if (signal?.aborted) this.onSignal();
    signal?.addEventListener('abort', this.onSignal, { once: true });
  }

  get waited(): number {
    return performance.now() - this.startedAt;
  }

  /** Milliseconds that are left to wait for the lock. */
  get left(): number {
    return Math.max(0, this.waitTime - this.waited);
  }

  /** Milliseconds that are left to reach the database. */
  get leftToReachDatabase(): number {
    return Math.max(
      0,
      Math.max(this.waitTime, this.connectTimeoutFrom + this.connectTimeout, this.lateResponseUntil) -
        this.waited,
    );
  }

  /** Postpones all deadlines of this wait by `duration` milliseconds. Use it after a delay that must not use up the call's `waitTime`. */
  prolong(duration: number): void {
    this.startedAt += duration;
  }

  /**
   * Gives the call its full `connectTimeout` again to reach the database, for example after it has waited in a queue behind other calls.
   */
  restartConnectTimeout(): void {
    this.connectTimeoutFrom = this.waited;
  }

  /**
   * Gives the database time to respond to a call that has little or nothing left of its `waitTime`. However often this is called, the extra
   * time ends at most {@link MIN_RESPONSE_TIME_MS} after the `waitTime`.
   */
  allowLateResponse(): void {
    this.lateResponseUntil = Math.min(this.waited, this.waitTime) + MIN_RESPONSE_TIME_MS;
  }

  /** The timeout, in milliseconds, for the response to a statement that may wait `waitTime` inside the database. */
  responseTimeoutFor(waitTime: number): number {
    return Math.max(waitTime + this.connectTimeout, this.lateResponseUntil - this.waited);
  }

  /**
   * How many milliseconds to wait for the response to a lock request. The request may block in the database for the rest of the call's
   * `waitTime`.
   */
  get responseTimeout(): number {
    return this.responseTimeoutFor(this.left);
  }

  abort(reason: Error): void {
    this.reason ??= reason;
    this.giveUp?.(reason);
  }

  throwIfAborted(): void {
    if (this.reason !== undefined) throw this.reason;
  }

  /**
   * Waits for a promise, for at most `limit` milliseconds. If the wait is aborted first, this rejects with the abort's reason.
   *
   * @throws {ResponseTimeout} the limit has passed.
   */
  until<T>(promise: Promise<T>, limit: number): Promise<T> {
    return new Promise<T>((resolve, reject) => {
      const giveUp = (reason: Error): void => {
        stop();
        reject(reason);
      };
      const stop = (): void => {
        clearTimeout(timer);
        if (this.giveUp === giveUp) this.giveUp = undefined;
      };
      const rejectWithTimeout = (): void =>
        giveUp(new ResponseTimeout(`no answer within ${Math.round(limit)} ms`));
      // After a pause of the process, Node runs timers before it reads the responses that have arrived. So the timeout is reported only
      // after a `setImmediate`, in which time such a response is read.
      const onTimer = (): void => void setImmediate(rejectWithTimeout);
      const timer = limit === Infinity ? undefined : setTimeout(onTimer, Math.min(limit, MAX_TIMER_MS));
      this.giveUp = giveUp;
      promise.then((value) => {
        stop();
        resolve(value);
      }, giveUp);
      if (this.reason !== undefined) giveUp(this.reason);
    });
  }

  /** Stops listening to the signal. Call it when the wait is over. */
  end(): void {
    this.signal?.removeEventListener('abort', this.onSignal);
  }
}

/** The database has not responded in time. */
export class ResponseTimeout extends Error {}

/** A {@link ResponseTimeout} whose message already names the cause, so that the error for the user suggests no other cause. */
export class ExplainedTimeout extends ResponseTimeout {}

/** Waits for a promise, and rejects with a {@link ResponseTimeout} after `limit` milliseconds. */
export function within<T>(promise: Promise<T>, limit: number): Promise<T> {
  return new WaitLimit().until(promise, limit);
}

/** Resolves after this many milliseconds, or rejects when the wait is aborted. */
export async function pause(duration: number, wait = new WaitLimit()): Promise<void> {
  await wait.until(new Promise<void>(() => undefined), duration).catch((error: unknown) => {
    if (!(error instanceof ResponseTimeout)) throw error;
  });
}
