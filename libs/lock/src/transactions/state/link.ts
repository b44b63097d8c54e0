import type { LockLostError } from '../../contracts/lock-error.js';
import type { MethodHooks } from '../../core/call/transaction-port.js';
import type { SqlFamily } from '../../sql/statements.js';
import type { Level, SavepointMaker } from './level.js';
import type { RawLevels } from './raw-savepoints.js';
import type { TransactionSource } from './transaction-source.js';

/** What `Ending` needs of a link. One whose client sends all statements by itself has none of it. */
interface EndingSteps {
  /**
   * The kind of database, once a transactional call or a lock of `typeormLock()` is in the transaction, also without a fence. From
   * then on, no statement may end it.
   */
  readonly lockedIn?: SqlFamily | undefined;
  /** For errors. */
  readonly strategy?: string | undefined;
  /** Whether its COMMIT waits for no work, because its queries pass no queue. */
  readonly commitsAtOnce?: boolean;
  /** Whether the application has sent its COMMIT or ROLLBACK. Undefined if the link doesn't know that. */
  readonly isEndedByApplication?: boolean;
  /** Whether the locks that were taken inside begin their release before its ROLLBACK is sent. */
  readonly releasesBeforeRollback?: boolean;
  /** Set if postgres.js has failed a query with the error of its socket. The application may have caught or replaced that error. */
  readonly socketError?: Error | undefined;
  /** Resolves when no query runs any more. It may end one by force. By default, or after undefined, `Ending` waits for the query. */
  drain?(isCommit: boolean): Promise<unknown> | undefined;
  /** Asks the database whether the transaction is open, and rejects if not. Its caller has the connection. */
  checkOpen?(): Promise<unknown> | undefined;
  /** The same as the last step before the COMMIT, if the client doesn't show the answer to that. */
  checkBeforeCommit?(): Promise<unknown> | undefined;
  /** Rolls back now, though the work still runs. */
  abort?(cause: Error): void;
  /** Tells the locks that the transaction is, or has in the database, of their loss. */
  tellLoss?(loss: LockLostError): void;
}

/** Connects one `Transaction` to the data layer that has its connection. */
export interface Link extends EndingSteps, MethodHooks {
  /** Tells the links of the data layers apart, because `instanceof` fails between copies of this package. */
  readonly kind?: string;
  readonly begunBy: 'lock' | 'application';
  /** The data source or transaction host. Queries find their transaction by it. A stand-in has none. */
  readonly source?: TransactionSource;
  /** The kind of database. Undefined if the library sees none of its queries. */
  readonly family?: SqlFamily | undefined;
  /** Whether the library can't see the queries that its code sends on other connections, but sees its own. */
  readonly hidesOutsideQueries?: boolean;
  /** Whether its queries run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /** Sends a statement of the library at once. Its caller has the connection. */
  send?(sql: string): Promise<unknown>;
  /** Whether all code gets its connection, as in a test that is rolled back at its end. */
  readonly isOfTest?: boolean;
  /** See `tenants/transaction-settings.ts`. Absent if the library sees none of its queries. */
  readonly settings?: {
    begin(level: Level): void;
    apply(level: Level): Promise<void> | undefined;
    end(level: Level): Promise<void> | undefined;
  };
  /** The savepoints of the application's own SQL. */
  readonly rawLevels?: RawLevels;
  /** Called before a savepoint begins. Returns how to make it, unless the library's own statements will do. */
  nextSavepoint?(): SavepointMaker | undefined;
  /** Rejects if the database would refuse to release the newest savepoint. */
  checkSavepoint?(): Promise<unknown> | undefined;
  /** The last step inside a savepoint that succeeds. Its caller has the connection. */
  beforeRelease?(level: Level): Promise<unknown> | undefined;
  /** Called when a savepoint was released or rolled back. */
  savepointEnded?(): void;
  /** Called after that, if it was rolled back. */
  savepointUndone?(): void;
  /**
   * Whether the library that began the transaction hides it from the running code, as `NOT_SUPPORTED` does. The answer is known a
   * microtask after the begin.
   */
  isSuspended?: (() => boolean) | undefined;
  /** The running call wants a lock in the transaction. */
  expectLock?(key: string): void;
  /** See `TransactionScope.isAmong`. */
  isAmong?(values: readonly unknown[]): boolean | undefined;
  /** See `TransactionScope.noteNewLock`. */
  noteNewLock?(label: string, key: string): Promise<void>;
}
