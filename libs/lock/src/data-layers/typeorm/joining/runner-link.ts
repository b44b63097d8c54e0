import type { Readable } from 'node:stream';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { endingStatementOf, type SqlFamily } from '../../../sql/statements.js';
import type { Slot } from '../../../transactions/connection-queue.js';
import type { Level } from '../../../transactions/level.js';
import { Transaction } from '../../../transactions/transaction.js';
import type { Link } from '../../../transactions/link.js';
import { endingRefused } from '../../../transactions/reports.js';
import type { Snapshot } from '../../../transactions/snapshot.js';
import type { DataSourceRecord } from '../data-source-record.js';
import type { Runner } from '../private-members.js';

/** Watches the connection of a transaction that has locks or fences in the database. */
export interface ConnectionGuard {
  /** Sends a query. Its answer shows whether the server still holds the transaction. */
  send<T>(query: () => Promise<T>): Promise<T>;
  watch(stream: Readable): void;
  /** A savepoint was rolled back. */
  undone(): void;
  /** Waits for the last query before the rollback, or ends it. */
  stop(): Promise<void>;
  /** Gives an application's connection back as it came. */
  leave(): Promise<void>;
}

/** The link of a transaction on a TypeORM query runner: one of a lock, or one that the application began. */
export abstract class RunnerLink implements Link {
  readonly kind = 'runner';
  readonly transaction: Transaction;
  abstract readonly begunBy: Link['begunBy'];
  /** Set once the transaction has locks or fences in the database. */
  guard: ConnectionGuard | undefined;
  /** Absent in the transaction of a lock, which is READ COMMITTED. */
  declare readonly snapshot?: Snapshot;
  /** The query runner that subscribers see. */
  abstract readonly runner: Runner;
  /** Number of further query runners on its connection that are in use. */
  runners = 0;
  /**
   * Counts all that may change what a query reads in it, so that `lockedRow()` knows whether the row that the lock has read is
   * still current. NaN, which equals no earlier count, once the application has the driver's connection.
   */
  uses = 0;
  /** The own `data` of {@link runner}, put aside while subscribers see the `data` of one `save()` there. */
  hiddenData: object | undefined;
  protected readonly family: SqlFamily;

  constructor(
    readonly source: DataSourceRecord,
    key?: string,
  ) {
    this.transaction = new Transaction(this, key);
    this.family = source.family ?? 'postgres';
  }

  /** Sends a query on its connection, without waiting for a turn. */
  protected abstract sendNow(sql: string): Promise<unknown>;

  /** The driver's connection. */
  abstract connect(): Promise<unknown>;

  /** 1 in the transaction itself, and 1 more in each savepoint. */
  get depth(): number {
    return 1 + this.transaction.openSavepoints;
  }

  send(sql: string): Promise<unknown> {
    return this.guarded(sql, (same) => this.sendNow(same));
  }

  savepointUndone(): void {
    this.uses += 1;
    this.guard?.undone();
  }

  /** Runs one query of the application: see {@link Transaction.query}. */
  query<T>(
    sql: string,
    inside: (sql: string) => Promise<T>,
    outside: () => Promise<T>,
    level?: Level,
  ): Promise<T> {
    const { transaction } = this;
    const word =
      this.guard !== undefined && transaction.isOpen ? endingStatementOf(sql, this.family) : undefined;
    // Now for later reads, which would queue behind it, and in its turn for a lock that came between.
    this.uses += 1;
    const send = (): Promise<T> => {
      this.uses += 1;
      return this.guarded(sql, inside);
    };
    if (word === undefined) return transaction.query(sql, send, outside, level);
    const refusal = endingRefused(word, transaction.firstKey);
    // The method may catch the error, and it wanted its writes undone.
    if (word === 'ROLLBACK' || word === 'ABORT') transaction.fail(refusal);
    return Promise.reject(refusal);
  }

  /** Opens one stream of the application. It has the connection until it closes. */
  stream(
    sql: string,
    inside: () => Promise<Readable>,
    outside: () => Promise<Readable>,
    level?: Level,
  ): Promise<Readable> {
    return new Promise((resolve, reject) => {
      const untilClosed = async (slot: Slot): Promise<void> => {
        this.uses += 1;
        const stream = await inside();
        this.guard?.watch(stream);
        slot.stop = () => this.close(stream);
        resolve(stream);
        this.transaction.wake();
        await new Promise((closed) => stream.once('close', closed));
      };
      this.transaction.query(sql, untilClosed, () => outside().then(resolve), level).catch(reject);
    });
  }

  /** Begins a savepoint for a nested transaction of the application, and tells the subscribers as TypeORM does. */
  async beginNested(
    runner: Runner,
    isolation: unknown,
    isManual: boolean,
    around?: Level,
  ): Promise<Level | undefined> {
    if (this.transaction.isOpen) {
      this.checkIsolation(isolation);
      await runner.broadcaster.broadcast('BeforeTransactionStart');
    }
    const level = await this.transaction.begin(isManual, around);
    if (level === undefined) return undefined;
    await this.transaction
      .enter(() => runner.broadcaster.broadcast('AfterTransactionStart'), false, level)
      .catch(async (error: unknown) => {
        await this.rollBackNested(runner, level);
        throw error;
      });
    return level;
  }

  async commitNested({ broadcaster }: Runner, level: Level): Promise<void> {
    await this.transaction.enter(() => broadcaster.broadcast('BeforeTransactionCommit'), false, level);
    await this.transaction.release(level);
    await broadcaster.broadcast('AfterTransactionCommit');
  }

  async rollBackNested({ broadcaster }: Runner, level: Level): Promise<void> {
    if (level.state !== 'open') return;
    await this.transaction
      .enter(() => broadcaster.broadcast('BeforeTransactionRollback'), false, level)
      .finally(() => this.transaction.undo(level));
    await broadcaster.broadcast('AfterTransactionRollback');
  }

  protected checkIsolation(isolation: unknown): void {
    if (isolation !== 'REPEATABLE READ' && isolation !== 'SERIALIZABLE') return;
    throw new LockConfigurationError(
      `A transaction can't be ${isolation} inside the lock's transaction, which is READ COMMITTED. Run it before or after the ` +
        'locked method, or on another data source.',
    );
  }

  protected guarded<T>(sql: string, send: (sql: string) => Promise<T>): Promise<T> {
    return this.guard === undefined ? send(sql) : this.guard.send(() => send(sql));
  }

  private close(stream: Readable): void {
    if (!stream.destroyed) stream.on('error', () => undefined);
    stream.destroy();
    if (this.transaction.failure === undefined) return;
    // The drivers don't tell the reader, and pg-query-stream waits for an answer of a connection that may have ended.
    stream.once('error', () => undefined).emit('error', this.transaction.failure);
    stream.emit('close');
  }
}

export function isRunnerLink(link: Link): link is RunnerLink {
  return link.kind === 'runner';
}

/** The link of a transaction that is known to be one of TypeORM on PostgreSQL, MySQL or MariaDB. */
export function runnerLinkOf({ link }: Transaction): RunnerLink {
  if (isRunnerLink(link)) return link;
  throw new TypeError('This transaction has no query runner.');
}
