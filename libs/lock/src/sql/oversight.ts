import type { LockIdentity } from './lock-table.js';
import type { Statements } from './script.js';

/** The statements about the locks and sessions of others. They run on a connection that has no transaction. */
export interface Oversight {
  /** The database's view of the lock: its sessions, the holder first, and then the rest of a `holdAtLeast`. */
  inspect(lock: LockIdentity): Statements;
  /** Answers a row if a call holds the lock. Absent where nothing but a holder keeps a call from its lock. */
  lookForHolder?(lock: LockIdentity): string;
  /** Ends the holder's connection and its `holdAtLeast`. Answers a row for each, with the ended `session`. */
  forceRelease(lock: LockIdentity): Statements;
  /** Ends the statement by which a session waits for a lock; does nothing if the session does anything else. */
  cancelWait(session: number): Statements;
  /**
   * Ends the try of `Dialect.commitAndTry`, and never its commit. Absent where the server answers the commit without waiting for
   * the try.
   */
  cancelTry?(session: number): Statements;
  /** Answers a row if the server runs a query in the session's transaction, which began at least `age` ms ago. */
  lookAtWork(session: number, age: number): Statements;
  /** Ends the session if {@link lookAtWork} finds that it works. */
  endWork(session: number, age: number): Statements;
}
