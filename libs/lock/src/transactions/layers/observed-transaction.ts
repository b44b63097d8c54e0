/**
 * Tracks one transaction of a database client that has no data layer (no adapter for `transaction: true`). The library neither queues nor
 * rewrites its statements. It only observes them, and checks whether each may be sent.
 */
import { isPromise } from 'node:util/types';
import { rowsOf } from '../../sql/response-rows.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';
import { onlyReads } from '../../sql/statement-effects.js';
import { rollbackExtentOf } from '../state/statement-failures.js';
import {
  commitGuarded,
  sendGuarded,
  type Ask,
  type ApplicationTransaction,
  type SentStatement,
} from '../guards/statement-guards.js';
import {
  ASK_ISOLATION,
  keepsSnapshot,
  oldSnapshotError,
  refusalOfOldRead,
  takesSnapshot,
} from '../guards/isolation-levels.js';
import { internalFrame, runAsInternal } from '../state/internal-statement-context.js';
import { endOf, textOf } from '../query-gate.js';
import { RawLevels } from '../state/raw-savepoints.js';
import type { Transaction } from '../state/transaction.js';

/** Describes a transaction that the application has just begun, on a database client whose queries the library only observes. */
export interface ObservedTransactionInfo {
  readonly family: SqlFamily | undefined;
  /** The isolation level, if the transaction's options name one. */
  readonly isolation?: unknown;
  readonly ask: Ask;
  /**
   * Whether the library sees every read of this transaction. If not, it must assume that the transaction has already read, and so has taken
   * its REPEATABLE READ snapshot.
   */
  readonly showsReads?: boolean;
}

export interface ObservedStatement extends SentStatement {
  /** The application's latest transaction on the statement's connection. That transaction may have ended already. */
  readonly own?: ObservedTransaction | undefined;
}

/**
 * Checks and sends a statement, and records it in the open transaction of its connection, if any. Call this from the lowest sending method
 * of a database client. The library's own queries are not recorded.
 */
export function sendObserved<T>(sent: ObservedStatement, send: () => Promise<T>): Promise<T> {
  const { own } = sent;
  if (own?.isOpen === true && internalFrame() === undefined) return own.send(sent, send);
  return sendGuarded(own === undefined ? sent : { ...sent, own: undefined }, send);
}

/**
 * A transaction that the application has begun, and whose queries the library only observes, without queueing or rewriting them. The
 * library infers from the statements and their errors whether the database has committed the transaction.
 */
export class ObservedTransaction implements ApplicationTransaction {
  readonly begunAt = performance.now();
  readonly cure =
    'Take the lock first, and begin the transaction inside the method. Or call the method inside the callback of that transaction, ' +
    'and give a listener that transaction in its event. During a flush of MikroORM, use em.fork().';
  /**
   * The object that keeps locks held until this transaction ends. It is created only when a locked call or `afterCommit()` runs inside the
   * transaction.
   */
  transaction: Transaction | undefined;
  readonly family: SqlFamily | undefined;
  isolation: unknown;
  /**
   * Whether another library, such as nestjs-cls, has begun the transaction. The integration of that library then tracks it, and
   * `ObservedOrm` ignores it.
   */
  isClaimed = false;
  hasEnded = false;
  /** Whether the COMMIT or ROLLBACK has got its response. From then on, the connection may serve other code. */
  hasEndResponse = false;
  /** If set, the transaction is rolled back instead of committed, and its COMMIT rejects with this error. */
  deferredError: Error | undefined;
  isCommitted = false;
  /** Whether the transaction's code may have written on another connection, which no rollback undoes: see {@link noteBeside}. */
  hasWritesBeside = false;
  readonly rawLevels = new RawLevels();
  /** Whether the database has rolled back all or a part of the transaction, although the client may report a commit. */
  private isRolledBack = false;
  private hasFailedQuery = false;
  private mayHaveRead: boolean;
  private defaultIsolation: Promise<unknown> | undefined;
  private nested = 0;
  /** The keys that the transaction has locked after it took its snapshot. */
  private lateKeys: Set<string> | undefined;

  constructor(private readonly begun: ObservedTransactionInfo) {
    this.family = begun.family;
    this.isolation = begun.isolation;
    this.mayHaveRead = begun.showsReads !== true;
  }

  get isOpen(): boolean {
    return !this.hasEnded && !this.hasEndResponse;
  }

  /** Records a statement that the transaction's code sends on another connection. Without `sql`, it may be any statement. */
  noteBeside(sql: string | undefined): void {
    this.hasWritesBeside ||= sql === undefined || !onlyReads(sql);
  }

  send<T>(given: SentStatement, send: () => Promise<T>): Promise<T> {
    const sent = { ...given, ask: given.ask ?? this.begun.ask };
    const end = endOf(sent.statement, this.family ?? 'postgres');
    if (end !== undefined) return this.sendEnd(end === 'commit', sent.ask, send);
    return sendGuarded(sent, () => this.watch(textOf(sent.statement), send));
  }

  private async watch<T>(sql: string, send: () => Promise<T>): Promise<T> {
    const { family } = this;
    this.noteRead(sql);
    try {
      const response = Promise.resolve(send());
      this.rawLevels.follow(sql, family ?? 'postgres', response);
      return await response;
    } catch (error) {
      this.hasFailedQuery = true;
      this.isRolledBack ||= family !== undefined && rollbackExtentOf(error, family) === 'transaction';
      throw error;
    }
  }

  private async sendEnd<T>(isCommit: boolean, ask: Ask, send: () => Promise<T>): Promise<T> {
    try {
      // If the check before the COMMIT rejects, as for a lost lock, send a ROLLBACK here. The database client only sees a failed COMMIT,
      // and might return the connection to its pool with the transaction still open.
      if (isCommit)
        await this.beforeCommit(ask).catch(async (refusal: Error) => {
          this.deferredError = refusal;
          await runAsInternal(() => ask('ROLLBACK'));
          throw refusal;
        });
      const response = await send();
      this.isCommitted = isCommit;
      return response;
    } finally {
      this.hasEndResponse = true;
      this.isRolledBack ||= !this.isCommitted;
    }
  }

  /**
   * Call this before the COMMIT. Rejects if the transaction must be rolled back instead, for example because a lock is lost.
   *
   * After a failed query, PostgreSQL may turn the COMMIT into a rollback, and most clients still report success. The work of
   * `afterCommit()` must not run then, so this first sends a test query.
   */
  async beforeCommit(ask = this.begun.ask): Promise<void> {
    const { family } = this;
    if (this.hasFailedQuery && family === 'postgres' && this.transaction?.root.ended.isAwaited === true)
      await runAsInternal(() => ask('SELECT 1')).catch(() => (this.isRolledBack = true));
    this.hasFailedQuery = false;
    this.transaction?.checkLocks();
    await commitGuarded(
      { family, own: this, ask },
      async () => this.deferredError && Promise.reject(this.deferredError),
    );
  }

  /**
   * Checks a statement for a read of outdated rows, and records whether the transaction may have taken its snapshot.
   *
   * @throws {LockConfigurationError} a locked call would get rows from before its lock. The call then fails, even if it catches the error.
   */
  noteRead(sql: string): void {
    const refusal = this.lateKeys && refusalOfOldRead(sql, this.family, this.lateKeys);
    if (refusal !== undefined) throw (this.deferredError ??= refusal);
    this.mayHaveRead ||= takesSnapshot(sql, this.family === 'mysql');
  }

  private noteSavepoint(sql: string): void {
    this.rawLevels.note(sql, this.family ?? 'postgres');
  }

  /**
   * Runs a nested transaction of a client that hides its SAVEPOINT, RELEASE and ROLLBACK TO from the library. Records made-up statements in
   * their place, so that the library still knows which savepoints were rolled back.
   */
  nest(run: () => unknown): unknown {
    const name = `nested_${(this.nested += 1)}`;
    const result = run();
    if (!isPromise(result)) return result;
    this.noteSavepoint(`SAVEPOINT ${name}`);
    return result
      .catch((error: unknown) => (this.noteSavepoint(`ROLLBACK TO ${name}`), Promise.reject(error)))
      .finally(() => this.noteSavepoint(`RELEASE ${name}`));
  }

  /**
   * Called when a call inside the transaction has got a lock. Checks whether the transaction's snapshot may be older than that lock.
   *
   * @throws {LockConfigurationError} the snapshot may be older, and the library can't see the transaction's reads to check each one.
   */
  async noteNewLock(label: string, key: string): Promise<void> {
    // `hasSnapshot` may query the isolation level. If that query fails, the transaction is ending or broken. The locked call then can't
    // read outdated rows in it, so the error is ignored.
    if (!(await this.hasSnapshot().catch(() => false))) return;
    if (this.begun.showsReads === true) (this.lateKeys ??= new Set()).add(key);
    // The transaction's snapshot may be older than the lock, so the locked call could read outdated rows. Throw, unless the transaction
    // ends soon, as it does if its code doesn't await the call. In that case, the call runs safely after the transaction.
    else if ((await this.transaction?.endsSoon()) !== true) throw oldSnapshotError(label, key);
  }

  /**
   * Whether the transaction uses REPEATABLE READ and may have read already, so that it sees an old snapshot of the rows. False for
   * SERIALIZABLE, where the database itself fails one of two conflicting transactions.
   */
  private async hasSnapshot(): Promise<boolean> {
    const { family, begun } = this;
    if (!this.mayHaveRead) return false;
    // If the transaction has no explicit isolation level, query the database's default. Only MySQL and MariaDB are queried, because only
    // they use REPEATABLE READ out of the box.
    const mustAsk = !this.isolation && family === 'mysql';
    if (mustAsk) this.defaultIsolation ??= runAsInternal(() => begun.ask(ASK_ISOLATION.mysql)).then(rowsOf);
    return keepsSnapshot(mustAsk ? await this.defaultIsolation : this.isolation, 'mysql');
  }

  /**
   * Ends the transaction, and resolves when its locks are released. If the library has seen the COMMIT succeed, the transaction is recorded
   * as committed even if `hasSucceeded` is false. That is because a client also reports a failure when a hook throws after the COMMIT.
   */
  end(hasSucceeded: boolean): Promise<void> | undefined {
    this.hasEnded = true;
    this.isCommitted = (this.isCommitted || hasSucceeded) && !this.isRolledBack;
    return this.transaction?.end(this.isCommitted);
  }

  /**
   * Ends the transaction when the client's promise settles. The result settles only after the locks are released, so that the caller finds
   * them free.
   */
  endWith<T>(outcome: PromiseLike<T>): Promise<T> {
    return Promise.resolve(outcome).then(
      (response) => this.end(true)?.then(() => response) ?? response,
      async (error: unknown) => {
        await this.end(false);
        throw error;
      },
    );
  }
}
