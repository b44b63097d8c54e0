/** The interface between a `Transaction`, which is the same for every ORM, and the ORM that has the transaction's connection. */
import type { LockLostError } from '../../contracts/lock-error.js';
import type { MethodHooks } from '../../core/call/transaction-port.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';
import type { Level, SavepointMaker } from './transaction-level.js';
import type { RawLevels } from './raw-savepoints.js';
import type { TransactionSource } from './transaction-source.js';

/**
 * The steps of a commit or rollback that depend on the database client, and that `Ending` calls. All are absent if the client sends its
 * statements without the library.
 */
interface EndingSteps {
  /**
   * The kind of database. It is set only once a transactional call or a lock of `typeormLock()` is in the transaction, even if no fencing
   * token is written. From then on, the library rejects any statement of the application that would end the transaction, such as COMMIT.
   */
  readonly lockedFamily?: SqlFamily | undefined;
  /** The name of the lock's strategy, for errors. */
  readonly strategy?: string | undefined;
  /** Whether the COMMIT is sent without waiting for un-awaited work, because the transaction's queries don't pass the queue. */
  readonly commitsAtOnce?: boolean;
  /** Whether the application has sent its COMMIT or ROLLBACK. Undefined if the link doesn't know that. */
  readonly isEndedByApplication?: boolean;
  /** Whether the release of the locks that were taken inside the transaction begins before the ROLLBACK is sent. */
  readonly releasesBeforeRollback?: boolean;
  /** Set if postgres.js has failed a query with a socket error. It is kept here, because the application may catch or replace the error. */
  readonly socketError?: Error | undefined;
  /**
   * Resolves when no query is running any more, and may end a query by force. If the method is absent or returns undefined, `Ending` simply
   * waits for the running query.
   */
  drain?(isCommit: boolean): Promise<unknown> | undefined;
  /** Queries the database whether the transaction is open, and rejects if it is not. The caller already has the connection. */
  checkOpen?(): Promise<unknown> | undefined;
  /** Checks, as the last step before the COMMIT, that the transaction is open. For clients that don't show the COMMIT's response. */
  checkBeforeCommit?(): Promise<unknown> | undefined;
  /** Called by `Transaction.fail`. Rolls back at once, although the transaction's code may still run. */
  abort?(cause: Error): void;
  /** Tells the locks that live in this database transaction, such as those of `typeormLock()`, that they are lost with it. */
  tellLoss?(loss: LockLostError): void;
}

/** Connects one `Transaction` to the data layer that has its connection. */
export interface Link extends EndingSteps, MethodHooks {
  /**
   * Names the class that implements this interface, such as `layer` for `LayerLink`. `instanceof` would fail if a process loads two copies
   * of this package.
   */
  readonly kind?: string;
  readonly begunBy: 'lock' | 'application';
  /**
   * The library's state for the transaction's data source, by which queries find their transaction. Undefined if the `Transaction` only
   * represents a transaction of a custom strategy, which the library can't see: see `TransactionsOfCall`.
   */
  readonly source?: TransactionSource;
  /** The kind of database. Undefined if the library sees none of the transaction's queries. */
  readonly family?: SqlFamily | undefined;
  /** Whether the library sees the transaction's own queries, but not those that the transaction's code sends on other connections. */
  readonly hidesOutsideQueries?: boolean;
  /** Whether the transaction's queries must run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /** Sends a statement of the library at once, without the queue. The caller already has the connection. */
  send?(sql: string): Promise<unknown>;
  /** Whether all code gets this transaction's connection, as in a test that runs in one transaction and rolls it back at the end. */
  readonly isOfTest?: boolean;
  /**
   * Gives the code of each savepoint its own session settings, such as a tenant: see `tenants/transaction-settings.ts`. Absent if the
   * library sees none of the queries.
   */
  readonly settings?: {
    begin(level: Level): void;
    apply(level: Level): Promise<void> | undefined;
    end(level: Level): Promise<void> | undefined;
  };
  /** The savepoints that the application has begun with its own SQL, as in `query('SAVEPOINT mine')`. */
  readonly rawLevels?: RawLevels;
  /** Called before a savepoint begins. Returns the function that begins it, or undefined if the library's own SQL will do. */
  nextSavepoint?(): SavepointMaker | undefined;
  /** Rejects if the database would reject a RELEASE of the newest savepoint. */
  checkSavepoint?(): Promise<unknown> | undefined;
  /** The last step inside a savepoint that succeeds. The caller already has the connection. */
  beforeRelease?(level: Level): Promise<unknown> | undefined;
  /** Called when a savepoint was released or rolled back. */
  savepointEnded?(): void;
  /** Called after {@link savepointEnded}, if the savepoint was rolled back. */
  savepointUndone?(): void;
  /**
   * Whether the library that began the transaction hides it from the running code, as `typeorm-transactional` does for `NOT_SUPPORTED`. The
   * result is reliable only from one microtask after the begin.
   */
  isSuspended?: (() => boolean) | undefined;
  /** Called when the running call requests a lock in the transaction. */
  expectLock?(key: string): void;
  /** Whether one of the values, such as the arguments of an event handler, shows this transaction: see `TransactionScope.isAmong`. */
  isAmong?(values: readonly unknown[]): boolean | undefined;
  /**
   * Called when a call inside the transaction has got a lock. Checks whether the transaction's snapshot is older than that lock: see
   * `TransactionScope.noteNewLock`.
   */
  noteNewLock?(label: string, key: string): Promise<void>;
}
