import { randomBytes } from 'node:crypto';
import type { LockIdentity } from './lock-table.js';
import type { Statements } from './statement-script.js';

/**
 * The statements that inspect or end the locks and sessions of other connections. They run on a connection that has no transaction.
 *
 * A session id alone doesn't safely identify the session to interrupt. A proxy gives its clients ids of its own, and passes a server's
 * session on to other clients. After a failover, the new server gives the same ids to other sessions. So each connection has a random
 * **tag**, which other sessions can look up in the server. On PostgreSQL, the tag is a comment before each statement. On MariaDB and MySQL,
 * it is a named lock (`GET_LOCK`) that each transaction takes.
 */
export interface AdminStatements {
  /**
   * Returns a row for each session that holds or waits for the lock, with the holder first. An extra row follows if the option
   * `holdAtLeast` of some call still keeps other calls from taking the lock.
   */
  inspect(lock: LockIdentity): Statements;
  /**
   * A query that returns a row if a call holds the lock. It runs after a wait for the lock has timed out, and shows whether the cause was
   * another holder or a blocked table. PostgreSQL doesn't need this query, because only a holder can block an advisory lock.
   */
  lookForHolder?(lock: LockIdentity): string;
  /**
   * Releases a lock by force: kills the holder's connection, and ends the lock's `holdAtLeast`. The response has one row if a holder was
   * killed, with its session id in the column `session`. It has another row if a `holdAtLeast` was ended.
   */
  forceRelease(lock: LockIdentity): Statements;
  /** Cancels the statement of the connection with this tag, but only if that statement is waiting for one of the library's locks. */
  cancelWait(tag: string): Statements;
  /**
   * Like {@link cancelWait}, but cancels only a wait for a row lock. Only PostgreSQL has this method, because its own timeout starts again
   * whenever the row gets a new holder.
   */
  cancelRowWait?(tag: string): Statements;
  /**
   * Cancels a statement whose client has closed the connection, but that still waits for a lock in the database. `tag` is that connection's
   * random id. The session then ends by itself. MariaDB lacks this method, because its server cancels such statements.
   *
   * A COMMIT that waits for a replica is never cancelled, because other sessions would then see data that a failover can still lose.
   */
  cancelAbandoned?(tag: string): Statements;
  /**
   * Kills the session that a broken connection has left in the server, if its transaction is still open. Returns a row as long as that
   * session exists.
   */
  endOrphan(tag: string): Statements;
  /**
   * A query that tells whether a lock's holder is still running a query in its database `session`. It returns a row if so. The session's
   * transaction must be at least `age` milliseconds old, so that a later transaction isn't mistaken for the holder's.
   */
  lookAtWork(session: number, age: number): Statements;
  /** Kills a holder's session, if the session is still in the transaction that got the lock and is running a query ({@link lookAtWork}). */
  endWork(grant: { readonly session: number }, tag: string, age: number): Statements;
}

/** Creates a connection's tag: random digits by which other connections find its session in the server. */
export function newTag(): string {
  return randomBytes(8).readBigUInt64BE().toString();
}
