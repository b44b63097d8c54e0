/**
 * The life of one connection. Applications give a connection a tenant, a role or a `search_path`, and proxies count on its being idle
 * between two transactions. So each call that begins a transaction takes these steps itself, in its caller's async context, as
 * `dataSource.transaction()` does. No connection passes from call to call.
 *
 * | step | what happens                                                           | file                                    |
 * | ---- | ---------------------------------------------------------------------- | --------------------------------------- |
 * | 1    | the call waits for its key and for room in the pool, with no connection | `connection-gate.ts`, `pool-reserve.ts` |
 * | 2    | `createQueryRunner()` and `connect()`                                  | `checkouts.ts`, `queue-position.ts`         |
 * | 3    | the BEGIN and the lock or fence, usually in one message                | this file                               |
 * | 4    | `startTransaction()`; with start hooks, an entity's row is locked last | `lock-link.ts`, `call-runner.ts`        |
 * | 5    | the method runs, and the transaction is kept alive                     | `lock-session.ts`                       |
 * | 6    | `commitTransaction()` or `rollbackTransaction()`, with the end hooks   | `lock-link.ts`, `ended-connection.ts`   |
 * | 7    | `release()`                                                            | `checkouts.ts`                          |
 *
 * A connection in an unknown state is ended at any step, and never reused. The server then rolls back what was open on it.
 * A session that waits for a table doesn't notice that end, so its wait is cancelled, too.
 * Questions about another session use a further connection, which `lock-database.ts` takes from the pool or opens beside it.
 *
 * In this file, read `run` first, then `commit`, `rollback` and `destroy`.
 */
import type { AsyncResource } from 'node:async_hooks';
import type { DataSource, QueryRunner } from 'typeorm';
import { LONGEST_TIMER } from '../../../utils/with-timeout.js';
import { errorText } from '../../../sql/failures.js';
import type { Script, StatementResult, Statements } from '../../../sql/script.js';
import type { Permit } from './connection-gate.js';
import type { Dialect } from '../../../sql/dialect.js';
import type { Driver, DriverConnection, Interceptor } from '../drivers/driver.js';
import { AnswerTimeout, WaitLimit, within } from '../internals/wait-limit.js';

/** What belongs to the connection of a call. */
export interface CallCheckout {
  /** The caller's async context, for the hooks of an end that a timer or a socket has caused. */
  readonly context: AsyncResource;
  readonly seat: Permit | undefined;
  /** Whether a wrapper of `createQueryRunner()` has answered with a runner that the call could not use. */
  readonly hasOtherRunners: boolean;
}

/** What a connection needs of its database. */
export interface ConnectionDatabase {
  readonly dataSource: DataSource;
  readonly dialect: Dialect;
  readonly driver: Driver;
  unavailable(reason: string, key?: string, cause?: unknown): Error;
  ask(statements: Statements, limit: number, poolLimit?: number): Promise<readonly StatementResult[]>;
  cancelAbandoned(tag: string): void;
}

/** Each connection is wrapped once, because each call takes one from the pool. */
const wrapped = new WeakMap<object, DriverConnection>();

/** A connection of the data source's pool from its checkout to its release. It sends the lock's own statements. */
export class PooledConnection {
  /** Why the connection has ended, if it has. */
  endReason: string | undefined;
  /** Called once if the connection ends while a call uses it. */
  onEnd: ((reason: string) => void) | undefined;
  /** Undefined if it was taken for a question, or belongs to a transaction of the application. */
  call: CallCheckout | undefined;
  private releasing: Promise<void> | undefined;
  private readonly driver: DriverConnection;
  /** The latest attempt to cancel a wait. */
  private cancelling: Promise<unknown> | undefined;
  /** When the server last answered a statement of a script, by `performance.now()`. During a `runAside`, it lies in the future. */
  private answeredAt = -Infinity;
  private readonly listener = (error?: unknown): void => {
    this.destroy(error instanceof Error ? error.message : 'the server ended the connection');
  };

  constructor(
    private readonly database: ConnectionDatabase,
    readonly runner: QueryRunner,
    /** The driver's connection, as TypeORM knows it. */
    readonly driverConnection: unknown,
    /** Gives it back to its owner, as soon as that can use it. */
    private readonly onFree: (usable: Promise<void> | undefined) => Promise<void>,
  ) {
    this.driver = wrapped.getOrInsertComputed(driverConnection as object, () =>
      database.driver.wrap(driverConnection),
    );
    for (const [emitter, event] of this.driver.endEvents) emitter.on(event, this.listener);
  }

  get tag(): string {
    return this.driver.tag;
  }

  get missingMembers(): readonly string[] {
    return this.driver.missingMembers;
  }

  intercept(interceptor: Interceptor): () => void {
    return this.driver.intercept(interceptor);
  }

  /** Runs a wait for a lock that goes through TypeORM. The user's query time-out must not end it, because it has limits of its own. */
  async withoutTimeout<T>(wait: () => Promise<T>): Promise<T> {
    const restore = this.driver.liftTimeout();
    try {
      return await wait();
    } finally {
      restore();
    }
  }

  hasNoTransaction(answer: unknown): boolean {
    return this.driver.hasNoTransaction(answer);
  }

  /**
   * Runs statements. A failure ends the connection, because only that undoes what the server still does on it. Exceptions: the server
   * has rejected them, or the wait was aborted and {@link cancel} has succeeded.
   *
   * @param rowLimit - milliseconds after which a wait for a row is cancelled, if the server may not end it. Less than `limit`.
   */
  async run(
    statements: Statements,
    limit: number,
    wait = new WaitLimit(),
    rowLimit?: number,
  ): Promise<readonly StatementResult[]> {
    if (this.endReason !== undefined) throw new Error(this.endReason);
    wait.throwIfAborted();
    const answer = typeof statements === 'string' ? this.send(statements) : this.play(statements);
    const until = (duration: number): typeof answer =>
      typeof statements === 'string'
        ? wait.until(answer, duration)
        : this.untilPlayed(answer, duration, wait);
    try {
      if (rowLimit === undefined) return await until(limit);
      try {
        return await wait.until(answer, rowLimit);
      } catch (error) {
        if (!(error instanceof AnswerTimeout)) throw error;
        return await this.endRowWait(until(limit - rowLimit), limit);
      }
    } catch (error) {
      const isCancelled = wait.reason !== undefined && (await this.cancel(answer));
      if (!isCancelled && !this.database.dialect.isRefusal(error)) this.destroy(errorText(error));
      const hasGivenUp = error instanceof AnswerTimeout || error === wait.reason;
      if (hasGivenUp && this.endReason !== undefined) this.database.cancelAbandoned(this.tag);
      throw error;
    }
  }

  /** Cancels an overdue wait for a row, so that the server answers "busy". A silent server gets no more time by that. */
  private async endRowWait<T>(answer: Promise<T>, limit: number): Promise<T> {
    const cancel = this.database.dialect.oversight.cancelRowWait?.(this.tag);
    const cancelled = this.cancel(answer, ASIDE_POOL_LIMIT_MS, cancel);
    await answer.catch((error: unknown) => {
      if (error instanceof AnswerTimeout)
        throw new AnswerTimeout(
          `no answer within ${Math.round(limit)} ms: it is silent, or other transactions keep locking the row`,
        );
    });
    // A cancellation that is still on its way would end the next statement.
    await cancelled;
    return answer;
  }

  /** Waits beyond the limit while the server answers, because a pause of this process delays the rest of a script. */
  private untilPlayed<T>(script: Promise<T>, limit: number, wait: WaitLimit): Promise<T> {
    const patience = Math.min(limit, wait.connectTimeout);
    const waitFor = (duration: number): Promise<T> =>
      wait.until(script, duration).catch((error: unknown) => {
        const left = this.answeredAt + patience - performance.now();
        if (error instanceof AnswerTimeout && left > 0) return waitFor(left);
        throw error;
      });
    return waitFor(limit);
  }

  private send(text: string): Promise<readonly StatementResult[]> {
    this.database.dataSource.logger.logQuery(text, undefined, this.runner);
    return this.driver.run(text);
  }

  private play(script: Script): Promise<readonly StatementResult[]> {
    return script({
      tag: this.tag,
      runAside: (statements) => {
        // This connection has no statement meanwhile, so it can't be the one that is silent.
        this.answeredAt = performance.now() + ASIDE_LIMIT_MS;
        return this.database
          .ask(statements, ASIDE_LIMIT_MS, ASIDE_POOL_LIMIT_MS)
          .finally(() => (this.answeredAt = performance.now()));
      },
      run: async (statement, cancelAfter = Infinity) => {
        const answer = this.send(statement);
        const timer =
          cancelAfter > LONGEST_TIMER
            ? undefined
            : setTimeout(() => void this.cancel(answer, ASIDE_POOL_LIMIT_MS), cancelAfter);
        try {
          return await answer;
        } finally {
          this.answeredAt = performance.now();
          clearTimeout(timer);
          // A cancellation that is still on its way would end the next statement.
          await this.cancelling;
        }
      },
    });
  }

  /**
   * Cancels, over another connection, a wait for a lock: its call has given up, or the `cancelAfter` of a script is over. Otherwise the
   * server would take the lock later. The statement may not have arrived yet, so this repeats until it is answered, for
   * {@link CANCEL_LIMIT_MS} at most. Resolves to whether it was answered.
   *
   * @param poolLimit - milliseconds to wait for a connection of the pool, before the spare one is opened
   */
  async cancel(
    answer: Promise<unknown>,
    poolLimit?: number,
    statements: Statements = this.database.dialect.oversight.cancelWait(this.tag),
  ): Promise<boolean> {
    const { database } = this;
    const wait = new WaitLimit(0, CANCEL_LIMIT_MS);
    let isAnswered = false;
    const settle = (): void => void (isAnswered = true);
    const settled = answer.then(settle, settle);
    while (!isAnswered && wait.leftToReach > 0) {
      const asked = database.ask(statements, wait.leftToReach, poolLimit);
      await (this.cancelling = Promise.allSettled([this.cancelling, asked]).then(() => undefined));
      await within(settled, POLL_INTERVAL_MS).catch(() => undefined);
    }
    return isAnswered;
  }

  /** Resolves to what the server answered to the commit. */
  async commit(limit: number): Promise<StatementResult> {
    const { dialect } = this.database;
    try {
      const answer = (await this.run(dialect.commit, limit)).find((result) => dialect.answersCommit(result));
      if (answer === undefined) throw new Error('the driver gave no result for it');
      return answer;
    } catch (error) {
      // An interrupted COMMIT may leave the transaction open, and the next begin would commit it.
      await this.rollback();
      throw error;
    }
  }

  /** Rolls back what was begun on the connection, and returns it to the pool. */
  async undo(): Promise<void> {
    await this.rollback();
    await this.giveBack();
  }

  /** Rolls back. If the server doesn't confirm that, ends the connection, with the same result, and returns the error. */
  async rollback(): Promise<Error | undefined> {
    try {
      await this.run(this.database.dialect.rollback, ROLLBACK_LIMIT_MS);
      return undefined;
    } catch (error) {
      this.destroy(`it could not be rolled back (${errorText(error)})`);
      return error as Error;
    }
  }

  /** Returns the connection to the pool. */
  giveBack(): Promise<void> {
    this.onEnd = undefined;
    return this.release();
  }

  /** Ends the connection; the pool makes another one when it needs it. */
  destroy(reason: string): void {
    // After its release, other code may have it.
    if (this.endReason !== undefined || (this.releasing !== undefined && this.runner.isReleased)) return;
    this.endReason = reason;
    void this.release(this.driver.destroy());
    this.onEnd?.(reason);
  }

  private release(usable?: Promise<void>): Promise<void> {
    for (const [emitter, event] of this.driver.endEvents) emitter.off(event, this.listener);
    return (this.releasing ??= this.onFree(usable));
  }
}

/** Limit for cancelling a wait, because a paused server must not occupy the connection for ever. */
export const CANCEL_LIMIT_MS = 1_000;

/** Limit for a ROLLBACK. After it the connection is ended, with the same result. */
export const ROLLBACK_LIMIT_MS = 5_000;

/** `createRowAside` gives MySQL the same limit. */
const ASIDE_LIMIT_MS = 5_000;

/** Short, because the pool may be full of transactions that wait for this holder. */
const ASIDE_POOL_LIMIT_MS = 2;

export const POLL_INTERVAL_MS = 20;
