/**
 * How a transaction ends, for TypeORM and every data layer. A link only fills in the steps that need its connection.
 *
 *     the work has returned ──► prepare: settle, seal, drain, check ──► commit ──► stored
 *                                  │                                      ├──────► refused: the database's error
 *     the work has thrown ─────────┼──► rollBack ──► not stored           └──────► no answer: LockLostError, may be stored
 *     a statement has failed       │
 *       └──► judge ──► lose ───────┘
 *
 * - No COMMIT is sent after a loss, and no write either, because MySQL and MariaDB would store it by itself.
 * - A failed statement is judged while it still has the connection, so before the next one is sent. Where its error doesn't tell
 *   what is left of the transaction, the database is asked, if the link has `checkOpen`.
 * - A statement that fails because of a loss rejects with that loss, as the next one would. One that has caused it keeps its error.
 * - An error says "rolled back" only if that is certain. With a lock, the work's own error wins over that of the ROLLBACK.
 *
 * Read `prepare`, `commit` and `rollBack` first, then `judge` and `lose`. `around` is for clients that commit when a callback resolves.
 */
import { setImmediate } from 'node:timers/promises';
import { LockError, LockLostError } from '../../contracts/lock-error.js';
import { hasCode } from '../../sql/failures.js';
import { LOCK_WAIT_TIMEOUT } from '../../sql/mysql-family/mysql-family.js';
import { IN_FAILED_TRANSACTION } from '../../sql/postgres/postgres.js';
import type { SqlFamily } from '../../sql/statements.js';
import {
  afterTheCommit,
  asLockError,
  damageOf,
  ENDED_BY_STATEMENT,
  endsSession,
  failedQuery,
  isOutsideTransaction,
  isSocketErrorOfPostgresJs,
  isUnanswered,
  rolledBack,
  unconfirmedCommit,
  unusableConnection,
  type Damage,
  type Loss,
} from './failures.js';
import type { Level } from './level.js';
import type { Link } from './link.js';

/** Read at load, so that the fake timers of a test don't stop a rollback. */
const nextImmediate = setImmediate;

/** What an {@link Ending} needs of its `Transaction`, which keeps the state and the work that has begun. */
interface Owner {
  readonly link: Link;
  readonly begunBy: Link['begunBy'];
  readonly root: Level;
  readonly firstKey: string | undefined;
  readonly failure: Error | undefined;
  readonly hasLocks: boolean;
  readonly isUnderLock: boolean;
  readonly isOpen: boolean;
  readonly isEnding: boolean;
  readonly isCommitted: boolean;
  readonly isBusy: boolean;
  complete<T>(work: () => Promise<T>): Promise<T>;
  settle(): Promise<void> | undefined;
  seal(): void;
  drain(): Promise<void>;
  abandon(): void;
  fail(cause: Error): void;
  end(isCommitted: boolean): Promise<void>;
  refusal(): Error;
}

/** What a link knows of a failed statement, beside its error. */
interface FailureFacts {
  /** Whether a savepoint may be open, whose rollback would let the transaction go on. */
  readonly mayBeInSavepoint: boolean;
  /** The server's `innodb_rollback_on_timeout`, if it is known. */
  readonly rollsBackOnTimeout?: boolean;
}

export class Ending {
  /** Why the server no longer has the transaction. Unlike `Transaction.failure`, it is also set while the transaction ends. */
  loss: LockLostError | undefined;
  /** Whether the database may have its writes though it has failed: a statement has committed, or its COMMIT got no answer. */
  mayBeStored = false;
  /** Settles when it may be committed. Undefined until that is asked for, and again after {@link prepareAgain}. */
  private preparing: Promise<void> | undefined;
  private hasRolledBack = false;
  /** The last query after which PostgreSQL awaited a rollback. */
  private lastFailure: unknown;
  /** The error of the statement for which the server has rolled back. */
  private fatalError: unknown;
  /** The errors of the statements that PostgreSQL has refused after such a query. */
  private refusals: Set<unknown> | undefined;

  constructor(private readonly transaction: Owner) {}

  /** Whether it is certain that nothing of it is stored. What became of the transaction behind a stand-in is unknown. */
  isUndone(level: Level): boolean {
    return this.transaction.link.source !== undefined && !this.mayBeStored && level.isUndone;
  }

  /**
   * Whether a read must fail, because the server has ended the transaction and its work still runs. From outside, the read would miss
   * the rows of that work. Exception: MySQL and MariaDB themselves answer a read after a statement for which they have rolled back.
   */
  refusesReads(level: Level): boolean {
    const { link, root, failure } = this.transaction;
    if (this.loss === undefined || this.loss !== failure) return false;
    if (link.family === 'mysql' && this.fatalError !== undefined) return false;
    return (link.isEndedByApplication ?? (root.call ?? level.call)?.isDone) === false;
  }

  /** Runs work in a transaction that a client begins and ends around a callback. */
  async around<T, Args extends unknown[]>(
    begin: (callback: (...args: Args) => Promise<T>) => Promise<T>,
    work: (...args: Args) => Promise<T>,
  ): Promise<T> {
    const { transaction } = this;
    const isOfLock = transaction.begunBy === 'lock';
    let running: Promise<T> | undefined;
    let thrown: { readonly error: unknown } | undefined;
    let mayCommit = false as boolean;
    let isClosed = false as boolean;
    const callback = async (...args: Args): Promise<T> => {
      try {
        const result = await transaction.complete(() => (running = Promise.resolve(work(...args))));
        await this.prepare();
        mayCommit = true;
        return result;
      } catch (error) {
        thrown = { error };
        transaction.abandon();
        await this.drain(false);
        if (!transaction.isUnderLock) throw error;
        // A ROLLBACK between the error of its socket and the close would cost postgres.js a connection of its pool.
        if (isSocketErrorOfPostgresJs(transaction.link.socketError ?? error))
          await nextImmediate().then(() => nextImmediate());
        // It would crash on a ROLLBACK to the closed connection. Its caller has the error already, so this callback never ends.
        if (isClosed) await new Promise(() => undefined);
        throw error;
      }
    };
    try {
      const result = await begin(callback);
      await transaction.end(true);
      return result;
    } catch (error) {
      isClosed = endsSession(error);
      if (isOfLock && transaction.isCommitted) throw afterTheCommit(error);
      // postgres.js rejects as soon as its connection closes, while the callback still runs. Nothing may be sent there any more.
      if (isOfLock && running !== undefined && thrown === undefined && !mayCommit && isClosed) {
        thrown = { error: this.lose(unusableConnection(error)) };
        transaction.abandon();
      }
      // Some clients reject with the error of their ROLLBACK instead.
      const first = transaction.hasLocks && thrown !== undefined ? thrown.error : error;
      const told = transaction.isEnding ? this.failCommit(error) : asLockError(first, this.loss);
      await transaction.end(false);
      if (transaction.failure !== undefined) await running;
      throw this.explain(told);
    }
  }

  /** Waits for the work that has begun, and takes no more. Rejects if the COMMIT must not be sent. */
  prepare(): Promise<void> {
    const { transaction } = this;
    // A check may have found that PostgreSQL will roll back a transaction without fences. Its COMMIT then ends as without the library.
    if (transaction.root.isUndone && (this.preparing === undefined || this.hasRolledBack))
      return Promise.reject(this.explain(transaction.failure ?? transaction.refusal()));
    return (this.preparing ??= this.sealAndCheck());
  }

  /** A query is sent after {@link prepare}, so its check is out of date. */
  prepareAgain(): void {
    this.preparing = undefined;
  }

  private async sealAndCheck(): Promise<void> {
    const { transaction } = this;
    const { link } = transaction;
    try {
      if (transaction.isOpen) {
        const settling = link.commitsAtOnce === true ? undefined : transaction.settle();
        if (settling !== undefined) await settling;
        transaction.seal();
      }
      const draining = this.drain(true);
      if (draining !== undefined) await draining;
      if (this.loss !== undefined) throw this.loss;
      if (link.socketError !== undefined && transaction.isUnderLock) throw link.socketError;
      const checking = link.checkBeforeCommit?.();
      if (checking !== undefined) await checking.catch((answer: unknown) => this.failCheck(answer));
    } catch (error) {
      throw this.explain(error);
    }
  }

  private failCheck(answer: unknown): void {
    const { transaction } = this;
    if (transaction.link.lockedIn !== undefined) throw this.lose(this.lossShownBy(answer));
    if (answer instanceof LockError || (transaction.isUnderLock && isUnanswered(answer))) throw answer;
    // Only `afterCommit` must learn of it.
    if (hasCode(answer, IN_FAILED_TRANSACTION)) transaction.abandon();
  }

  /**
   * Sends the COMMIT, after {@link prepare}, and ends the transaction with its answer.
   *
   * @param isStored - reads the answer, because a server may roll back without an error. It may throw to say so.
   */
  async commit<T>(send: () => Promise<T>, isStored?: (answer: T) => boolean): Promise<T> {
    let isCommitted = false;
    try {
      const answer = await send();
      isCommitted = isStored?.(answer) ?? true;
      return answer;
    } catch (error) {
      throw this.failCommit(error);
    } finally {
      await this.transaction.end(isCommitted);
    }
  }

  /** The error for a failed COMMIT. The application's own transaction gets that of its client, as without the library. */
  private failCommit(error: unknown): unknown {
    const { begunBy, lockedIn } = this.transaction.link;
    if (lockedIn === undefined || error instanceof LockError) return error;
    // The server has refused it, as for a deferred constraint.
    if (damageOf(error, lockedIn) !== 'unknown') return error;
    this.mayBeStored = true;
    return begunBy === 'lock' ? this.lose(unconfirmedCommit(error)) : error;
  }

  /**
   * Sends the ROLLBACK when no query runs any more. It ends the transaction afterwards, or first with `releasesBeforeRollback`.
   *
   * @param isInsideQuery - whether a running query awaits this rollback
   */
  async rollBack<T>(send: () => Promise<T>, isInsideQuery = false): Promise<T> {
    const { transaction } = this;
    this.hasRolledBack = true;
    transaction.abandon();
    // Nothing of it can be committed any more, so the locks that were taken inside needn't wait for the answer.
    if (transaction.link.releasesBeforeRollback === true) void transaction.end(false);
    try {
      if (!isInsideQuery) await this.drain(false);
      return await send();
    } finally {
      await transaction.end(false);
    }
  }

  private drain(isCommit: boolean): Promise<unknown> | undefined {
    const { transaction } = this;
    return transaction.link.drain?.(isCommit) ?? (transaction.isBusy ? transaction.drain() : undefined);
  }

  /** Ends the transaction if a failed statement has ended it in the server. Its caller still has the connection. */
  async handleFailedStatement(error: unknown, family: SqlFamily, facts: FailureFacts): Promise<void> {
    const { transaction } = this;
    if (this.noteFailure(error, family, facts) !== 'unknown') return;
    if (this.loss !== undefined || transaction.failure !== undefined) return;
    if (endsSession(error)) return void this.lose(unusableConnection(error));
    await transaction.link.checkOpen?.()?.catch((answer: unknown) => {
      if (isOutsideTransaction(answer)) this.fatalError = error;
      if (!hasCode(answer, IN_FAILED_TRANSACTION)) return this.lose(this.lossShownBy(answer, error));
      this.lastFailure ??= error;
      return this.noteFailure(answer, family, facts);
    });
  }

  /**
   * What a failed statement rejects with, after {@link handleFailedStatement}.
   *
   * Unless the transaction was lost for another reason, the caller gets the ORM's usual error, as it does if the database rejects the
   * commit.
   */
  errorFor(error: unknown): unknown {
    const loss = this.transaction.failure ?? this.loss;
    return loss instanceof LockLostError && error !== this.fatalError ? loss : error;
  }

  /** The part of {@link handleFailedStatement} that sends nothing. */
  noteFailure(error: unknown, family: SqlFamily, facts: FailureFacts): Damage {
    const isTimeout = facts.rollsBackOnTimeout === true && hasCode(error, LOCK_WAIT_TIMEOUT);
    const damage = isTimeout ? 'transaction' : damageOf(error, family);
    if (damage === 'transaction' || (damage === 'level' && this.transaction.failure === undefined))
      this.fatalError = error;
    if (damage === 'transaction') this.lose(failedQuery(error, family));
    if (damage !== 'level') return damage;
    if (!this.noteRefusal(error)) this.lastFailure = error;
    if (!facts.mayBeInSavepoint) this.lose(this.lossOfLevel);
    return damage;
  }

  /** Returns whether PostgreSQL has refused a statement only because an earlier one has failed. */
  noteRefusal(error: unknown): boolean {
    const isRefusal = hasCode(error, IN_FAILED_TRANSACTION);
    if (isRefusal) (this.refusals ??= new Set()).add(error);
    return isRefusal;
  }

  /** Why PostgreSQL takes no more statements in the newest level. */
  get lossOfLevel(): Loss {
    return failedQuery(this.lastFailure, 'postgres');
  }

  /**
   * Replaces PostgreSQL's "current transaction is aborted" for a call that was undone, because that names neither the cause nor a
   * remedy. An ORM's copy of that error has its code.
   */
  explainRefusal(error: unknown, key: string | undefined): LockLostError | undefined {
    const isCopy = (error as { readonly code?: unknown } | undefined)?.code === IN_FAILED_TRANSACTION;
    if (!isCopy && this.refusals?.has(error) !== true) return undefined;
    const { reason, remedy } = this.lossOfLevel;
    return new LockLostError(reason, { key, remedy, cause: error, isRolledBack: true });
  }

  /**
   * @param answer - the error of the question whether the transaction is open
   * @param failure - the error of the statement just before that question
   */
  private lossShownBy(answer: unknown, failure?: unknown): Loss {
    const { lockedIn, family } = this.transaction.link;
    if (hasCode(answer, IN_FAILED_TRANSACTION)) return this.lossOfLevel;
    if (isOutsideTransaction(answer))
      return hasCode(failure, LOCK_WAIT_TIMEOUT) ? failedQuery(failure, 'mysql') : ENDED_BY_STATEMENT;
    // A statement that the library can't see may have ended it before.
    return { ...unusableConnection(answer), mayBeStored: lockedIn === 'mysql' && family === undefined };
  }

  /** The server no longer has the transaction. Returns the error of the first such loss. */
  lose({ reason, remedy, mayBeStored = false, cause }: Loss): LockLostError {
    const { transaction } = this;
    const { link, firstKey: key, isOpen, isEnding } = transaction;
    this.mayBeStored ||= mayBeStored;
    const loss = (this.loss ??= new LockLostError(reason, { key, strategy: link.strategy, remedy, cause }));
    transaction.fail(loss);
    if (isOpen || isEnding) link.tellLoss?.(loss);
    return loss;
  }

  /**
   * Adds "rolled back" to the loss of an application's transaction, if that is certain. For the transaction of a call,
   * `TransactionsOfCall.explain` does so, because a call may have several.
   */
  private explain(error: unknown): unknown {
    const { link } = this.transaction;
    const isCertain = link.begunBy === 'application' && link.lockedIn !== undefined && !this.mayBeStored;
    return isCertain && error instanceof LockLostError && error === (this.transaction.failure ?? this.loss)
      ? rolledBack(error)
      : error;
  }
}
