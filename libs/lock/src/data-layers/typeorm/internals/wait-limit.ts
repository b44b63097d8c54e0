import { LONGEST_TIMER } from '../../../utils/with-timeout.js';
import { LATE_ANSWER_MS } from '../../../contracts/lock-strategy.js';

/**
 * How long one call may still wait, and what ends its waiting: its signal, or the strategy's shutdown.
 *
 * `waitTime` limits the wait for the *lock*. Reaching the *database* (a connection, an answer) has a limit of its own,
 * which is at least `connectTimeout`. A non-waiting call needs that time as well.
 */
export class WaitLimit {
  /** Why the call has given up, if it has. */
  reason: Error | undefined;
  private startedAt = performance.now();
  /** After how many milliseconds the call began to reach the database. */
  private reachesFrom = 0;
  /** After how many milliseconds the time of {@link allowLateAnswer} ends. */
  private lateUntil = 0;
  private readonly onSignal = (): void => this.abort(this.signal?.reason as Error);
  /** Ends the current wait. A call waits for one thing at a time. */
  private giveUp: ((reason: Error) => void) | undefined;

  /** The defaults are for statements that don't wait for a lock. */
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
  get leftToReach(): number {
    return Math.max(
      0,
      Math.max(this.waitTime, this.reachesFrom + this.connectTimeout, this.lateUntil) - this.waited,
    );
  }

  /** Doesn't count this many milliseconds as waiting. */
  prolong(duration: number): void {
    this.startedAt += duration;
  }

  /** Gives a whole `connectTimeout` to a call that has spent its time behind others. */
  reachAnew(): void {
    this.reachesFrom = this.waited;
  }

  /** For a call that has only a remainder of its wait. However often this is called, it adds {@link LATE_ANSWER_MS} at most. */
  allowLateAnswer(): void {
    this.lateUntil = Math.min(this.waited, this.waitTime) + LATE_ANSWER_MS;
  }

  /** Milliseconds after which the answer to a statement is overdue, if that waits for this long in the database. */
  answerLimitFor(waitTime: number): number {
    return Math.max(waitTime + this.connectTimeout, this.lateUntil - this.waited);
  }

  /** Milliseconds after which an answer to a statement that waits for the lock is overdue. */
  get answerLimit(): number {
    return this.answerLimitFor(this.left);
  }

  abort(reason: Error): void {
    this.reason ??= reason;
    this.giveUp?.(reason);
  }

  throwIfAborted(): void {
    if (this.reason !== undefined) throw this.reason;
  }

  /**
   * Settles like the promise, but not later than the limit (milliseconds), and with the reason when the wait is aborted.
   *
   * @throws {AnswerTimeout}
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
      const tellOver = (): void => giveUp(new AnswerTimeout(`no answer within ${Math.round(limit)} ms`));
      // After a pause of the process, Node runs timers before it reads answers that have arrived.
      const onTimer = (): void => void setImmediate(tellOver);
      const timer = limit === Infinity ? undefined : setTimeout(onTimer, Math.min(limit, LONGEST_TIMER));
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

/** The database gave no answer in time. */
export class AnswerTimeout extends Error {}

/** A {@link AnswerTimeout} whose message names the cause, so that no other is suggested. */
export class ExplainedLimit extends AnswerTimeout {}

/** Settles like the promise, but not later than the limit, in milliseconds. */
export function within<T>(promise: Promise<T>, limit: number): Promise<T> {
  return new WaitLimit().until(promise, limit);
}

/** Resolves after this many milliseconds, or rejects when the wait is aborted. */
export async function pause(duration: number, wait = new WaitLimit()): Promise<void> {
  await wait.until(new Promise<void>(() => undefined), duration).catch((error: unknown) => {
    if (!(error instanceof AnswerTimeout)) throw error;
  });
}
