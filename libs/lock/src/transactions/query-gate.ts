import type { Readable } from 'node:stream';
import type { Effects, QueryGate, Statement } from '../contracts/database-client.js';
import { LockConfigurationError, LockNotOwnedError } from '../contracts/lock-error.js';
import { currentFrame, runAt } from '../core/tree/frames.js';
import { endingStatementOf, type SqlFamily } from '../sql/statements.js';
import type { Slot } from './connection-queue.js';
import type { Level } from './level.js';
import type { Link } from './link.js';
import type { Snapshot } from './snapshot.js';
import type { Transaction } from './transaction.js';

/** The link of a data layer that shows its queries to the gate. */
export interface GatedLink extends Link {
  readonly transaction: Transaction;
  /** Absent if the transaction is known to be READ COMMITTED. */
  readonly snapshot?: Snapshot;
  /** The kind of database, once the transaction has a lock or fence there. From then on, no statement may end it. */
  readonly lockedIn: SqlFamily | undefined;
  /** Whether a statement is one of the library, or the client's own COMMIT or ROLLBACK. Those are sent as they come. */
  isOwn?(statement: Statement): boolean;
  /** The application asks for a query. */
  noteUse(): void;
  /** Sends an admitted statement. Fails the transaction if the answer shows that the server has ended it. */
  watch<T>(statement: Statement, send: () => Promise<T>): Promise<T>;
  /** The same for an open stream. */
  watchStream?(stream: Readable): void;
}

/**
 * The one gate for the queries of TypeORM and all other clients. Each query takes the same steps:
 *
 * 1. It is refused if it would end a transaction that has a lock or fence in the database.
 * 2. It waits for the connection. If the transaction ends first, it runs outside or is refused (`Transaction.query`).
 * 3. A read that could get rows from before the lock is rewritten or refused (`Snapshot`).
 * 4. The link sends it, and watches the answer.
 */
export class QueueingGate implements QueryGate {
  constructor(private readonly link: GatedLink) {}

  /** @param level - by default that of the running code */
  query<T>(
    statement: Statement,
    inside: (sql: string) => Promise<T>,
    outside: () => Promise<T>,
    level?: Level,
  ): Promise<T> {
    const { link } = this;
    if (link.isOwn?.(statement) === true) return inside(textOf(statement));
    link.noteUse();
    const refusal = this.refusalOf(statement);
    if (refusal !== undefined) return Promise.reject(refusal);
    return link.transaction.query(statement, () => this.sendNow(statement, inside), outside, level);
  }

  /** Steps 3 and 4 alone: for a caller that has the connection, and for a transaction whose queries need no queue. */
  sendNow<T>(statement: Statement, send: (sql: string) => Promise<T>): Promise<T> {
    const { link } = this;
    try {
      let sql = '';
      if (isEffects(statement)) link.snapshot?.admitEffects(statement);
      else sql = link.snapshot?.admit(statement) ?? statement;
      return link.watch(statement, () => send(sql));
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /** Steps 1 and 3 alone. */
  admit(sql: string): string {
    const refusal = this.refusalOf(sql);
    if (refusal !== undefined) throw refusal;
    return this.link.snapshot?.admit(sql) ?? sql;
  }

  /**
   * Opens a stream, which has the connection until it closes. The transaction closes the stream when the savepoint or transaction
   * around it ends, because the application may never read it to its end.
   */
  stream(
    sql: string,
    inside: (sql: string) => Promise<Readable>,
    outside: () => Promise<Readable>,
    level?: Level,
  ): Promise<Readable> {
    const { link } = this;
    const { transaction } = link;
    return new Promise((resolve, reject) => {
      const untilClosed = async (slot: Slot): Promise<void> => {
        link.noteUse();
        const stream = await inside(this.admit(sql));
        link.watchStream?.(stream);
        slot.stop = () => closeStream(stream, transaction);
        resolve(stream);
        transaction.wake();
        await new Promise((closed) => stream.once('close', closed));
      };
      transaction.query(sql, untilClosed, () => outside().then(resolve), level).catch(reject);
    });
  }

  /** Without a lock, a manual savepoint is the client's own: it takes in all that the transaction sends meanwhile. */
  readonly nested = <T>(
    inside: () => Promise<T>,
    outside: () => Promise<T>,
    isManual = false,
  ): Promise<T> => {
    const { transaction } = this.link;
    return isManual && !transaction.hasLocks
      ? inside()
      : transaction.inSavepoint(inside, outside, { isManual });
  };

  forCaller(): QueryGate {
    const frame = currentFrame();
    return {
      query: (statement, inside, outside) => runAt(frame, () => this.query(statement, inside, outside)),
      admit: (sql) => this.admit(sql),
      nested: (inside, outside, isManual) => runAt(frame, () => this.nested(inside, outside, isManual)),
      forCaller: () => this.forCaller(),
    };
  }

  /** The error for a statement that would end the transaction, and so let the next holder in. */
  private refusalOf(statement: Statement): Error | undefined {
    const { transaction, lockedIn } = this.link;
    if (lockedIn === undefined || !transaction.isOpen || typeof statement !== 'string') return undefined;
    const word = endingStatementOf(statement, lockedIn);
    if (word === undefined) return undefined;
    const refusal = endingRefused(word, transaction.firstKey);
    // The method wants its writes undone, and it may catch the refusal.
    if (word === 'ROLLBACK' || word === 'ABORT') transaction.fail(refusal);
    return refusal;
  }
}

/** TypeORM passes a query object of `pg` on in place of SQL, so not every object is one of these. */
function isEffects(statement: Statement): statement is Effects {
  return typeof statement === 'object' && 'writes' in statement;
}

export function textOf(statement: Statement): string {
  return isEffects(statement) ? '' : statement;
}

/** Its reader gets an error, because `mysql2` would show it an ordinary end after too few rows. */
function closeStream(stream: Readable, { failure, firstKey: key }: Transaction): void {
  if (!stream.destroyed) stream.on('error', () => undefined);
  if (failure !== undefined) {
    stream.destroy();
    // The drivers don't tell the reader, and pg-query-stream waits for an answer of a connection that may have ended.
    stream.once('error', () => undefined).emit('error', failure);
    stream.emit('close');
    return;
  }
  const message =
    'A stream was closed, because its transaction ended before it was read. Read it to its end first.';
  const close = (): unknown => stream.destroy(new LockNotOwnedError(message, { key }));
  // If pg-cursor is closed between its first request for rows and the answer, `pg` gives later answers to the wrong queries.
  const awaitsFirstRows =
    stream.readableFlowing !== null && !stream.readableDidRead && stream.readableLength === 0;
  if (awaitsFirstRows) stream.once('readable', close);
  else close();
}

/** @param word - the first word of the statement. The rest may hold a secret. */
function endingRefused(word: string, key: string | undefined): LockConfigurationError {
  return new LockConfigurationError(
    `${word} was not sent, because it would end the transaction of the lock on "${key}" and let the next holder in. ` +
      'Use DELETE instead of clear() or TRUNCATE, and throw to roll back. Run other such statements with afterCommit(), or ' +
      'under a lock without a transaction.',
    { key },
  );
}
