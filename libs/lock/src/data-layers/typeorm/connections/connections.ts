import type { DataSource, QueryRunner } from 'typeorm';
import { LONGEST_TIMER } from '../../../contracts/lock-call-options.js';
import { errorText } from '../../../sql/failures.js';
import type { Script, StatementResult, Statements } from '../../../sql/script.js';
import type { Borrower, ConnectionGate } from './connection-gate.js';
import type { Dialect, Grant } from '../../../sql/dialect.js';
import type { Driver, DriverConnection, ResultListener } from '../drivers/driver.js';
import { LimitOver, WaitLimit, within } from './wait-limit.js';

export type PoolGate = ConnectionGate<PooledConnection>;

/** What a connection needs of its database. */
interface ConnectionDatabase {
  readonly dataSource: DataSource;
  readonly dialect: Dialect;
  readonly driver: Driver;
  ask(statements: Statements, limit: number, poolLimit?: number): Promise<readonly StatementResult[]>;
}

/** Each connection is wrapped once, because `typeormTransactions()` takes one from the pool per call. */
const wrapped = new WeakMap<object, DriverConnection>();

/** A connection of the data source's pool while locks use it, one call after another. */
export class PooledConnection {
  /** Why the connection has ended, if it has. */
  endReason: string | undefined;
  /** Called once if the connection ends while a call uses it. */
  onEnd: ((reason: string) => void) | undefined;
  /** This call's transaction, if it began with the last call's commit. It has the lock if that was free. */
  begun: Grant | undefined;
  private readonly driver: DriverConnection;
  /** The latest attempt to cancel a wait. */
  private cancelling: Promise<unknown> | undefined;
  /** When the server last answered a statement of a script, by `performance.now()`. */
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
    private readonly onFree: (usable: Promise<void>) => void,
    private readonly gate?: PoolGate,
  ) {
    this.driver = wrapped.get(driverConnection as object) ?? database.driver.wrap(driverConnection);
    wrapped.set(driverConnection as object, this.driver);
    if (gate !== undefined) gate.connected += 1;
    for (const [emitter, event] of this.driver.endEvents) emitter.on(event, this.listener);
  }

  get tag(): string {
    return this.driver.tag;
  }

  get missingMembers(): readonly string[] {
    return this.driver.missingMembers;
  }

  hasNoTransaction(answer: unknown): boolean {
    return this.driver.hasNoTransaction(answer);
  }

  /**
   * Runs statements. Unless the server rejects them, a failure ends the connection: what the server
   * still does on it can only be undone by its end.
   */
  async run(
    statements: Statements,
    limit: number,
    wait = new WaitLimit(),
    onResult?: ResultListener,
  ): Promise<readonly StatementResult[]> {
    if (this.endReason !== undefined) throw new Error(this.endReason);
    wait.throwIfAborted();
    const answer =
      typeof statements === 'string' ? this.send(statements, onResult) : this.play(statements, onResult);
    try {
      return await (typeof statements === 'string'
        ? wait.until(answer, limit)
        : this.untilPlayed(answer, limit, wait));
    } catch (error) {
      const isCancelled = wait.reason !== undefined && (await this.cancel(answer));
      if (!isCancelled && !this.database.dialect.isRefusal(error)) this.destroy(errorText(error));
      throw error;
    }
  }

  /** Waits beyond the limit while the server answers, because a pause of this process delays the rest of a script. */
  private untilPlayed<T>(script: Promise<T>, limit: number, wait: WaitLimit): Promise<T> {
    const patience = Math.min(limit, wait.connectTimeout);
    const waitFor = (duration: number): Promise<T> =>
      wait.until(script, duration).catch((error: unknown) => {
        const left = this.answeredAt + patience - performance.now();
        if (error instanceof LimitOver && left > 0) return waitFor(left);
        throw error;
      });
    return waitFor(limit);
  }

  private send(text: string, onResult?: ResultListener): Promise<readonly StatementResult[]> {
    this.database.dataSource.logger.logQuery(text, undefined, this.runner);
    return this.driver.run(text, onResult);
  }

  private play(script: Script, onResult?: ResultListener): Promise<readonly StatementResult[]> {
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
        const answer = this.send(statement, onResult);
        const timer =
          cancelAfter > LONGEST_TIMER
            ? undefined
            : setTimeout(() => void this.cancel(answer, ASIDE_POOL_LIMIT_MS), cancelAfter);
        try {
          const results = await answer;
          if (onResult !== undefined) results.forEach(onResult);
          return results;
        } finally {
          this.answeredAt = performance.now();
          clearTimeout(timer);
          // It would end the next statement instead.
          await this.cancelling;
        }
      },
    });
  }

  /**
   * Cancels, over another connection, a wait for a lock that no call wants any more. Otherwise the server would take the
   * lock later, for a moment. The statement may not have arrived yet, so this repeats until it is answered.
   *
   * @param poolLimit - milliseconds to wait for a connection of the pool, before the spare one is opened
   */
  async cancel(answer: Promise<unknown>, poolLimit?: number): Promise<boolean> {
    const { database } = this;
    const wait = new WaitLimit(0, CANCEL_LIMIT_MS);
    let isAnswered = false;
    const settle = (): void => void (isAnswered = true);
    const settled = answer.then(settle, settle);
    while (!isAnswered && wait.leftToReach > 0) {
      const asked = database.ask(
        database.dialect.oversight.cancelWait(this.tag),
        wait.leftToReach,
        poolLimit,
      );
      await (this.cancelling = Promise.allSettled([this.cancelling, asked]).then(() => undefined));
      await within(settled, POLL_INTERVAL_MS).catch(() => undefined);
    }
    return isAnswered;
  }

  /**
   * Commits, and passes the connection to the next call. That call's transaction begins in the same message, which
   * saves a round trip. A failure after the commit does not count as a failed commit, and a delay after it doesn't delay the answer.
   *
   * @returns what the server answered to the commit.
   */
  commit(limit: number): Promise<StatementResult> {
    return new Promise((resolve, reject) => void this.commitAndPass(limit, resolve).then(resolve, reject));
  }

  /** @param onCommit - gets the answer to the commit, in case the next call's part still runs then */
  private async commitAndPass(
    limit: number,
    onCommit: (answer: StatementResult) => void,
  ): Promise<StatementResult> {
    const { dialect } = this.database;
    const next = await this.gate?.choose();
    // Otherwise a failure of the next call's part would look like that of the commit.
    const wish = next?.wish !== undefined && this.missingMembers.length === 0 ? next.wish : undefined;
    let answer: StatementResult | undefined;
    const keepAnswer = (result: StatementResult): void => {
      if (answer !== undefined || !dialect.answersCommit(result)) return;
      answer = result;
      // Not at once: if the rest has arrived too, the next call comes first, because it has its lock.
      if (wish !== undefined) setImmediate(onCommit, result);
    };
    try {
      const sentAt = performance.now();
      const statements = wish === undefined ? dialect.commit : dialect.commitAndTry(wish);
      const answered = this.run(statements, limit, undefined, keepAnswer);
      const cancelTry = wish?.row && dialect.oversight.cancelTry?.(this.tag);
      if (cancelTry !== undefined) await this.cancelIfSlow(answered, cancelTry);
      const results = await answered;
      answer = results.find((result) => dialect.answersCommit(result));
      if (answer === undefined) throw new Error('the driver gave no result for it');
      if (wish !== undefined) this.begun = dialect.grantOfTry(results, sentAt, wish);
      return answer;
    } catch (error) {
      // Read now, because an unanswered message would take the result of the ROLLBACK for its own.
      const committed = answer;
      // An interrupted COMMIT may leave the transaction open, and the next call's begin would commit it.
      await this.rollback();
      if (committed === undefined) throw error;
      return committed;
    } finally {
      this.giveBack(next);
    }
  }

  /**
   * Cancels the next call's try, over another connection, if it holds back the answer to the commit. It reads the user's table, and
   * a view, a policy or a computed column can take any time. The commit itself may be what is slow, so this repeats.
   *
   * Resolves when the message is answered, and no cancellation can hit a later one.
   */
  private async cancelIfSlow(answer: Promise<unknown>, cancelTry: Statements): Promise<void> {
    for (let limit = MAX_TRY_MS; ; limit *= 2) {
      try {
        return void (await within(answer, limit));
      } catch (error) {
        if (!(error instanceof LimitOver) || this.endReason !== undefined) return;
        await this.database.ask(cancelTry, CANCEL_LIMIT_MS, POLL_INTERVAL_MS).catch(() => undefined);
      }
    }
  }

  /** Rolls back what was begun on the connection, and returns it to the pool. */
  async undo(): Promise<void> {
    await this.rollback();
    this.giveBack();
  }

  /** Rolls back. If the server doesn't confirm that, ends the connection, with the same result, and returns the error. */
  async rollback(): Promise<Error | undefined> {
    this.begun = undefined;
    try {
      await this.run(this.database.dialect.rollback, ROLLBACK_LIMIT_MS);
      return undefined;
    } catch (error) {
      this.destroy(`it could not be rolled back (${errorText(error)})`);
      return error as Error;
    }
  }

  /** Passes the connection on: to the chosen call, to the next one that waits, or back to the pool. */
  giveBack(chosen?: Borrower<PooledConnection>): void {
    this.onEnd = undefined;
    if (this.endReason !== undefined) {
      if (chosen !== undefined) this.gate?.putBack(chosen);
      return;
    }
    const next = chosen ?? this.gate?.takeBorrower();
    if (next?.take(this)) return;
    // The next call has given up, but may have the lock already.
    if (this.begun !== undefined) return void this.undo();
    if (next !== undefined) return this.giveBack();
    this.release(Promise.resolve());
  }

  /** Ends the connection; the pool makes another one when it needs it. */
  destroy(reason: string): void {
    if (this.endReason !== undefined) return;
    this.endReason = reason;
    this.release(this.driver.destroy());
    this.onEnd?.(reason);
  }

  private release(usable: Promise<void>): void {
    if (this.gate !== undefined) this.gate.connected -= 1;
    for (const [emitter, event] of this.driver.endEvents) emitter.off(event, this.listener);
    this.onFree(usable);
  }
}

/** Limit for cancelling a wait, because a paused server must not occupy the connection for ever. */
export const CANCEL_LIMIT_MS = 1_000;

/** Limit for a ROLLBACK. After it the connection is ended, with the same result. */
export const ROLLBACK_LIMIT_MS = 5_000;

/** How long a committed call waits for the next call's try. Far above the usual, because asking takes another connection. */
const MAX_TRY_MS = 250;

const ASIDE_LIMIT_MS = 5_000;

/** Short, because the pool may be full of transactions that wait for this holder. */
const ASIDE_POOL_LIMIT_MS = 2;

export const POLL_INTERVAL_MS = 20;
