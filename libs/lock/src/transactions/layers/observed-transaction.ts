import { isPromise } from 'node:util/types';
import { rowsOf } from '../../sql/rows.js';
import type { SqlFamily } from '../../sql/statements.js';
import { damageOf } from '../state/failures.js';
import {
  commitGuarded,
  sendGuarded,
  type Ask,
  type OwnTransaction,
  type SentStatement,
} from '../guards/guards.js';
import {
  ASK_ISOLATION,
  keepsSnapshot,
  oldSnapshot,
  refusalOfOldRead,
  takesSnapshot,
} from '../guards/isolation.js';
import { ownFrame, runAsOwn } from '../state/statement-context.js';
import { endOf, textOf } from '../query-gate.js';
import { RawLevels } from '../state/raw-savepoints.js';
import type { Transaction } from '../state/transaction.js';

/** What a client without a data layer tells of one of its transactions. */
export interface Begun {
  readonly family: SqlFamily | undefined;
  /** As its options name it. */
  readonly isolation?: unknown;
  readonly ask: Ask;
  /** Whether each of its reads comes to `send` or `noteRead`. Otherwise it counts as having read. */
  readonly showsReads?: boolean;
}

export interface WatchedSent extends SentStatement {
  /** The transaction that the statement's connection has or had. */
  readonly own?: WatchedTransaction | undefined;
}

/** For the lowest method of a client. The library's own questions don't count for the transaction. */
export function sendWatched<T>(sent: WatchedSent, send: () => Promise<T>): Promise<T> {
  const { own } = sent;
  if (own?.isOpen === true && ownFrame() === undefined) return own.send(sent, send);
  return sendGuarded(own === undefined ? sent : { ...sent, own: undefined }, send);
}

/** A transaction of the application that passes no gate. Its statements show what the database has made of it. */
export class WatchedTransaction implements OwnTransaction {
  readonly begunAt = performance.now();
  readonly cure =
    'Take the lock first, and begin the transaction inside the method. Or call the method inside the callback of that transaction, ' +
    'and give a listener that transaction in its event. During a flush of MikroORM, use em.fork().';
  /** Set once a locked call or `afterCommit()` has begun in it. */
  transaction: Transaction | undefined;
  readonly family: SqlFamily | undefined;
  isolation: unknown;
  /** Whether another library has begun it, and gives its code a frame. */
  isClaimed = false;
  hasEnded = false;
  /** Whether its COMMIT or ROLLBACK was answered. Its connection may serve other code from then on. */
  isAnswered = false;
  /** Why it must not be committed. */
  deferredError: Error | undefined;
  isCommitted = false;
  readonly rawLevels = new RawLevels();
  /** Whether it stores nothing or only a part, though its client may report a commit. */
  private isRolledBack = false;
  private hasFailedQuery = false;
  private mayHaveRead: boolean;
  private defaultIsolation: Promise<unknown> | undefined;
  private nested = 0;
  /** The keys that it has got after its snapshot. */
  private lateKeys: Set<string> | undefined;

  constructor(private readonly begun: Begun) {
    this.family = begun.family;
    this.isolation = begun.isolation;
    this.mayHaveRead = begun.showsReads !== true;
  }

  get isOpen(): boolean {
    return !this.hasEnded && !this.isAnswered;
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
      const answer = Promise.resolve(send());
      this.rawLevels.follow(sql, family ?? 'postgres', answer);
      return await answer;
    } catch (error) {
      this.hasFailedQuery = true;
      this.isRolledBack ||= family !== undefined && damageOf(error, family) === 'transaction';
      throw error;
    }
  }

  private async sendEnd<T>(isCommit: boolean, ask: Ask, send: () => Promise<T>): Promise<T> {
    try {
      // After a failed COMMIT, the client may give its connection back without a rollback.
      if (isCommit)
        await this.beforeCommit(ask).catch(async (refusal: Error) => {
          this.deferredError = refusal;
          await runAsOwn(() => ask('ROLLBACK'));
          throw refusal;
        });
      const answer = await send();
      this.isCommitted = isCommit;
      return answer;
    } finally {
      this.isAnswered = true;
      this.isRolledBack ||= !this.isCommitted;
    }
  }

  /**
   * Rejects if it must be rolled back. If a lock is lost, the next holder may have read already.
   *
   * After a failed query, PostgreSQL may answer the COMMIT with a rollback, and most clients resolve. `afterCommit()` must know that.
   */
  async beforeCommit(ask = this.begun.ask): Promise<void> {
    const { family } = this;
    if (this.hasFailedQuery && family === 'postgres' && this.transaction?.root.ended.isAwaited === true)
      await runAsOwn(() => ask('SELECT 1')).catch(() => (this.isRolledBack = true));
    this.hasFailedQuery = false;
    this.transaction?.checkLocks();
    await commitGuarded(
      { family, own: this, ask },
      async () => this.deferredError && Promise.reject(this.deferredError),
    );
  }

  /** @throws {LockConfigurationError} a locked call would get rows from before its lock. It then fails, even if it catches that. */
  noteRead(sql: string): void {
    const refusal = this.lateKeys && refusalOfOldRead(sql, this.family, this.lateKeys);
    if (refusal !== undefined) throw (this.deferredError ??= refusal);
    this.mayHaveRead ||= takesSnapshot(sql, this.family === 'mysql');
  }

  private noteSavepoint(sql: string): void {
    this.rawLevels.note(sql, this.family ?? 'postgres');
  }

  /** Runs a nested transaction whose savepoint the client sends past {@link send}. */
  nest(run: () => unknown): unknown {
    const name = `nested_${(this.nested += 1)}`;
    const result = run();
    if (!isPromise(result)) return result;
    this.noteSavepoint(`SAVEPOINT ${name}`);
    return result
      .catch((error: unknown) => (this.noteSavepoint(`ROLLBACK TO ${name}`), Promise.reject(error)))
      .finally(() => this.noteSavepoint(`RELEASE ${name}`));
  }

  /** @throws {LockConfigurationError} the lock comes after its snapshot, and its reads can't be told. */
  async noteNewLock(label: string, key: string): Promise<void> {
    // The question fails if the transaction is ending or broken. It then takes no work of the call.
    if (!(await this.hasSnapshot().catch(() => false))) return;
    if (this.begun.showsReads === true) (this.lateKeys ??= new Set()).add(key);
    // If the transaction's code doesn't await this call, the call runs after that transaction.
    else if ((await this.transaction?.endsSoon()) !== true) throw oldSnapshot(label, key);
  }

  /** Whether it may read from a snapshot that it has taken already. With SERIALIZABLE, the database fails one of two conflicting ones. */
  private async hasSnapshot(): Promise<boolean> {
    const { family, begun } = this;
    if (!this.mayHaveRead) return false;
    // Only MySQL and MariaDB have REPEATABLE READ by default.
    const mustAsk = !this.isolation && family === 'mysql';
    if (mustAsk) this.defaultIsolation ??= runAsOwn(() => begun.ask(ASK_ISOLATION.mysql)).then(rowsOf);
    return keepsSnapshot(mustAsk ? await this.defaultIsolation : this.isolation, 'mysql');
  }

  /** Resolves when its locks are released. A hook that throws after the COMMIT makes its client report a failure. */
  end(hasSucceeded: boolean): Promise<void> | undefined {
    this.hasEnded = true;
    this.isCommitted = (this.isCommitted || hasSucceeded) && !this.isRolledBack;
    return this.transaction?.end(this.isCommitted);
  }

  /** Settles when its locks are released, so that its caller finds them free. */
  endWith<T>(outcome: PromiseLike<T>): Promise<T> {
    return Promise.resolve(outcome).then(
      (answer) => this.end(true)?.then(() => answer) ?? answer,
      async (error: unknown) => {
        await this.end(false);
        throw error;
      },
    );
  }
}
