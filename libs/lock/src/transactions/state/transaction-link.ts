/** The interface between a `Transaction`, which is the same for every ORM, and the ORM that has the transaction's connection. */
import type { LockLostError } from '../../contracts/lock-error.js';
import type { MethodHooks } from '../../core/call/transaction-port.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';
import type { Level, SavepointMaker } from './transaction-level.js';
import type { RawLevels } from './raw-savepoints.js';
import type { TransactionSource } from './transaction-source.js';

/**
 * The steps of a commit or rollback that differ between database clients. The class `Ending` calls them. All are optional, because some
 * clients commit and roll back without the library.
 */
interface EndingSteps {
  /**
   * The kind of database, such as `postgres`. It stays undefined until a call with `transaction: true` or a lock of `typeormLock()` is in
   * the transaction. Once it is set, the library rejects the application's statements that would end the transaction, such as a raw COMMIT.
   */
  readonly lockedFamily?: SqlFamily | undefined;
  /** The name of the lock's strategy, for errors. */
  readonly strategy?: string | undefined;
  /**
   * Normally a COMMIT first waits for the queries that the application hasn't awaited. If this is true, the COMMIT is sent at once, because
   * the library doesn't queue this transaction's queries.
   */
  readonly commitsAtOnce?: boolean;
  /** Whether the application has sent its COMMIT or ROLLBACK. Undefined if the ORM's adapter can't tell. */
  readonly isEndedByApplication?: boolean;
  /** Whether a rollback starts to release the transaction's locks before it sends the ROLLBACK, instead of after the response. */
  readonly releasesBeforeRollback?: boolean;
  /** Set if postgres.js has failed a query with a socket error. It is kept here, because the application may catch or replace the error. */
  readonly socketError?: Error | undefined;
  /**
   * Called before the COMMIT or ROLLBACK. Resolves when the connection has no running query any more, and may end a query by force to get
   * there. If the method is absent or returns undefined, the library simply waits for the query.
   */
  drain?(isCommit: boolean): Promise<unknown> | undefined;
  /**
   * Asks the database whether the transaction is open, and rejects if it is not. The query skips the queue, because the connection is
   * already reserved for it.
   */
  checkOpen?(): Promise<unknown> | undefined;
  /**
   * Called just before the COMMIT, and rejects if the transaction is no longer open. A server may answer a COMMIT by rolling back, and only
   * its response shows that. This check is for database clients that hide the response.
   */
  checkBeforeCommit?(): Promise<unknown> | undefined;
  /** Called by `Transaction.fail`. Rolls back at once, although the transaction's code may still run. */
  abort?(cause: Error): void;
  /** Tells the locks that live in this database transaction, such as those of `typeormLock()`, that they are lost with it. */
  tellLoss?(loss: LockLostError): void;
}

/**
 * The interface through which the library's `Transaction`, which is the same for all ORMs, uses the ORM that has the database connection.
 */
export interface Link extends EndingSteps, MethodHooks {
  /**
   * Names the class that implements this interface, such as `layer` for `LayerLink`. `instanceof` would fail if a process loads two copies
   * of this package.
   */
  readonly kind?: string;
  readonly begunBy: 'lock' | 'application';
  /**
   * The library's state for the data source on which the transaction was begun. It lets a query find the transaction of its own data
   * source. Undefined if a custom strategy runs the transaction, out of the library's sight: see `TransactionsOfCall`.
   */
  readonly source?: TransactionSource;
  /** The kind of database. Undefined if the library sees none of the transaction's queries. */
  readonly family?: SqlFamily | undefined;
  /**
   * Whether the library can't see the queries that this transaction's code sends on other connections. Such a query may hang unnoticed, so
   * the library then warns if the transaction stays idle for long.
   */
  readonly hidesOutsideQueries?: boolean;
  /** Whether the transaction's queries must run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /**
   * Sends one of the library's own statements at once, without queueing it. Call this only while the connection is reserved for that
   * statement.
   */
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
  /** Whether the transaction's code is known to have written on another connection. Those writes are stored even after a rollback. */
  hasWritesBeside?(): boolean;
  /** Called before a savepoint begins. Returns the function that begins it, or undefined if the library's own SQL will do. */
  nextSavepoint?(): SavepointMaker | undefined;
  /** Rejects if the database would reject a RELEASE of the newest savepoint. */
  checkSavepoint?(): Promise<unknown> | undefined;
  /**
   * Called just before a savepoint is released, so that the ORM's adapter can send a last statement inside it. The connection is already
   * reserved for that statement.
   */
  beforeRelease?(level: Level): Promise<unknown> | undefined;
  /** Called when a savepoint was released or rolled back. */
  savepointEnded?(): void;
  /** Called after {@link savepointEnded}, if the savepoint was rolled back. */
  savepointUndone?(): void;
  /**
   * Whether the running code must not use this transaction, because the package that began it has suspended it. `typeorm-transactional`
   * does that for `Propagation.NOT_SUPPORTED`. In the first microtask after the begin, the result is not yet reliable.
   */
  isSuspended?: (() => boolean) | undefined;
  /** Called when the running call requests a lock in the transaction. */
  expectLock?(key: string): void;
  /**
   * Whether one of the values is a `tx` or entity manager of this transaction. For example, an event may pass the transaction to its
   * handler: see `TransactionScope.isAmong`.
   */
  isAmong?(values: readonly unknown[]): boolean | undefined;
  /**
   * Called when a call inside the transaction has got a lock. Checks whether the transaction's REPEATABLE READ snapshot is older than the
   * lock, and so may lack the writes of the lock's previous holder.
   */
  noteNewLock?(label: string, key: string): Promise<void>;
}
