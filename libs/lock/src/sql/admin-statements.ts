import { randomBytes } from 'node:crypto';
import type { LockIdentity } from './lock-table.js';
import type { Statements } from './statement-script.js';

/**
 * The statements that inspect or end the locks and sessions of other connections. They run on a connection that has no transaction.
 *
 * A number alone never says which session to interrupt. A proxy greets its clients with numbers of its own, and passes a server's
 * session on to other clients. After a failover, another server gives the same numbers to others. So each connection has a random
 * **tag**, which the server shows: on PostgreSQL in a comment before each statement, on MariaDB and MySQL as a named lock that each
 * transaction takes.
 */
export interface AdminStatements {
  /** The database's view of the lock: its sessions, the holder first, and then the rest of a `holdAtLeast`. */
  inspect(lock: LockIdentity): Statements;
  /** Returns a row if a call holds the lock. Absent where nothing but a holder keeps a call from its lock. */
  lookForHolder?(lock: LockIdentity): string;
  /** Ends the holder's connection and its `holdAtLeast`. Returns a row for each, with the ended `session`. */
  forceRelease(lock: LockIdentity): Statements;
  /** Ends the statement by which a session waits for a lock; does nothing if the session does anything else. */
  cancelWait(tag: string): Statements;
  /** {@link cancelWait}, but only if the session waits for a row. Absent where the server ends such a wait in time. */
  cancelRowWait?(tag: string): Statements;
  /**
   * Ends any wait for a lock by the session of a closed connection, which then ends by itself. Absent where the server does that.
   * A wait for a replica stays, because its end would show others a commit that a failover can lose.
   */
  cancelAbandoned?(tag: string): Statements;
  /** Ends the session of a broken connection, if the server still has its transaction. Returns a row until that is over. */
  endOrphan(tag: string): Statements;
  /** Returns a row if the server runs a query in the session's transaction, which began at least `age` ms ago. */
  lookAtWork(session: number, age: number): Statements;
  /** Ends the session if it still has the transaction of this grant, and {@link lookAtWork} finds that it works. */
  endWork(grant: { readonly session: number }, tag: string, age: number): Statements;
}

/** Digits that no other connection has, in any process. */
export function newTag(): string {
  return randomBytes(8).readBigUInt64BE().toString();
}
