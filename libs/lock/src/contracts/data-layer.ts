/**
 * The interfaces for adding `transaction: true` to an ORM or database client. The adapter for a client implements `DataLayer`. `Tx` is the
 * client's object for a transaction or savepoint, such as the `tx` in `db.transaction((tx) => …)`. The library calls it a **handle**.
 */

/**
 * Connects an ORM or database client to `transaction: true`, on PostgreSQL, MySQL or MariaDB. Give it to `dataLayerTransactions()`,
 * and check it with `describeDataLayer()`. `docs/guides/own-data-layer.md` has an example.
 *
 * If a connection breaks, its queries must reject, and the process must not crash.
 *
 * @publicApi
 */
export interface DataLayer<Tx extends object = object> {
  /**
   * Begins a transaction on a connection of its own, and runs the work, awaits the commit, and gives the connection back. If the
   * work or the commit fails, it rolls back and rejects with that error.
   */
  transaction<T>(work: (tx: Tx) => Promise<T>, options: BeginOptions): Promise<T>;
  /**
   * Sends one of the library's own SQL statements unchanged, without parameters. It runs in the transaction `tx`, or outside every
   * transaction if `tx` is absent. Resolve to the rows, to `{ rows }` or to `[rows, …]`. Reject with the driver's error, or with an error
   * that has it as `cause`.
   */
  query(sql: string, tx?: Tx): Promise<unknown>;
  /**
   * Runs a locked method so that its queries use the transaction `tx`, for example with `AsyncLocalStorage.run(tx, method)`. That must
   * include the queries of all code that the method starts. Also called for nested locked calls.
   */
  enter<T>(tx: Tx, method: () => Promise<T>): Promise<T>;
  /** Calls `work` synchronously, outside the current transaction, so that its queries use no transaction. The opposite of `enter`. */
  leave<T>(work: () => T): T;
  /**
   * Lets the library intercept the queries of a transaction. Return `tx`, or a wrapper of it, changed to send each query through
   * `gate.query()`.
   *
   * Without this method, or if it returns undefined, the library can't see the queries. Locked methods must then await every query, and
   * send none while a nested locked call runs.
   */
  route?(tx: Tx, gate: QueryGate<Tx>): Tx | undefined;
  /**
   * Runs the callback in a savepoint that the database client creates. Implement this only if the client breaks when the library sends
   * SAVEPOINT itself.
   */
  savepoint?(tx: Tx, callback: (inner: Tx) => Promise<unknown>): PromiseLike<unknown>;
  /**
   * Closes the connection of a transaction whose ROLLBACK has hit the `query_timeout` of `pg`, so that the pool doesn't reuse it. Implement
   * this only if the client would reuse such a connection.
   *
   * The library calls it only for a ROLLBACK that was sent through the {@link QueryGate}, in a transaction that has a lock or was begun
   * inside a lock.
   */
  discard?(tx: Tx): Promise<void> | void;
  /**
   * A hook around each call with `transaction: true`. It starts before the call's transaction or savepoint begins, and ends after it. Use
   * it if the ORM caches entities in an identity map.
   */
  aroundCall?<T>(call: () => Promise<T>): Promise<T>;
  /**
   * A hook that runs inside {@link DataLayer.enter}, just before the locked method. Reload the ORM's cached rows here. `enter` is too early
   * for that, because a nested call may not have its lock yet.
   */
  beforeMethod?(): Promise<void>;
  /**
   * Returns the ORM's transaction in which the calling code runs, or which is among `args`. Undefined if there is none. If the layer also
   * has {@link DataLayer.watch}, a lock that is taken in that transaction is kept until the transaction ends.
   *
   * @param args - the arguments of the locked method that is about to begin, or an empty array
   */
  current?(args: readonly unknown[]): Tx | undefined;
  /**
   * Implement this to tell the library about the transactions that the application begins itself. It is called once. From then on, report
   * each such transaction to `observer`.
   *
   * A layer with `watch` must also:
   * - implement `current`;
   * - implement `route`, and return the same object that `route` gets;
   * - send every COMMIT and ROLLBACK through the `gate` that `route` gets.
   */
  watch?(observer: TransactionObserver<Tx>): void;
  readonly traits?: DataLayerTraits;
}

/**
 * How a {@link DataLayer} must begin a transaction.
 *
 * @publicApi
 */
export interface BeginOptions {
  /** Whether the transaction must have the isolation level READ COMMITTED. If false, use the client's default level. */
  readonly isReadCommitted: boolean;
  /**
   * Milliseconds that the locked call may wait for the transaction to begin. The library enforces this limit itself. Use the value only if
   * the database client would give up sooner.
   */
  readonly waitTime: number;
}

/**
 * Settings that tell the library about special behavior of a {@link DataLayer}'s database client. Most clients need none.
 *
 * @publicApi
 */
export interface DataLayerTraits {
  /**
   * Whether the database is MySQL or MariaDB. A layer with `watch` must set this, because the application may begin a transaction before
   * the library has detected the database.
   */
  readonly isMysql?: boolean;
  /** The size of the client's connection pool. It is used for the error that says that calls waiting for a lock have filled the pool. */
  readonly poolSize?: number | undefined;
  /**
   * Set this if the database client can't send SQL that the library has rewritten. For example, the library may add `LOCK IN SHARE MODE` to
   * a read, to get the newest rows. With this flag, such a read rejects instead.
   */
  readonly ignoresGivenText?: boolean;
  /** Whether the queries of a transaction must run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /**
   * Set this if the database client itself rejects a query on a transaction that has ended. If that transaction had no lock, the library
   * then leaves a late query to the client, so it gets the client's error.
   */
  readonly refusesAfterEnd?: boolean;
}

/**
 * The callbacks through which a {@link DataLayer} tells the library about transactions that the application begins itself.
 *
 * @publicApi
 */
export interface TransactionObserver<Tx> {
  /**
   * Call this before the application begins a transaction of its own. It throws inside a locked call with `transaction: true`, because that
   * call's rollback would not undo the separate transaction.
   */
  beforeBegin(): void;
  /**
   * Call this after a transaction has begun, before its first query. The library passes `tx` to the layer's `route`, to intercept its
   * queries. A transaction that the library already knows is ignored.
   *
   * @param isolation - the name of the transaction's isolation level, unless that is the database's default
   */
  begun(tx: Tx, isolation?: string): void;
  /**
   * Returns the transaction for a query that the application has sent without one. That is the transaction of the locked call around the
   * query, if any. Use this method if the ORM doesn't pass transactions on by itself.
   *
   * @param around - a transaction that the application has begun, and whose callback is running. If a lock was taken in `around`, the
   *   result is `around`, because a query on another connection could wait for rows that `around` has locked.
   */
  joined(around?: Tx): Tx | undefined;
}

/**
 * The tables or models that an operation reads and writes. A database client that doesn't expose its SQL reports this instead.
 *
 * @publicApi
 */
export interface Effects {
  readonly reads: readonly string[];
  readonly writes: readonly string[] | 'unknown';
}

/**
 * What the application wants to send: its SQL, or else its effects.
 *
 * @publicApi
 */
export type Statement = string | Effects;

/**
 * The library's interceptor for the queries of one transaction or savepoint. It decides whether each query may run, when, and on which
 * connection. Its callbacks get the client's original transaction objects, not the wrappers that `DataLayer.route` has returned.
 *
 * @publicApi
 */
export interface QueryGate<Tx> {
  /**
   * Runs a query once the transaction's connection is free, by calling `inside` or `outside`. Rejects if the library refuses the query.
   *
   * @param inside - sends the query in the transaction. Send the `sql` that it gets, because the library rewrites some queries. That `sql`
   *   is empty if `statement` is an {@link Effects}. `newest`, if given, is the client's object for the newest savepoint. Send the query
   *   through it if the client keeps state per savepoint.
   * @param outside - sends the original query if the transaction has ended. Send it through `readOnly` if that is given, or else through
   *   the pool, and never through the ended transaction. After a rollback, `readOnly` is a read-only transaction that keeps the query from
   *   writing.
   */
  query<T>(
    statement: Statement,
    inside: (sql: string, newest?: Tx) => Promise<T>,
    outside: (readOnly?: Tx) => Promise<T>,
  ): Promise<T>;
  /**
   * Use this instead of `query` for a statement that can't be queued until the connection is free, such as a stream. Resolves to the SQL to
   * send, which the library may have rewritten. Rejects if the library refuses the statement.
   */
  admit(sql: string): Promise<string>;
  /** Runs a nested transaction in a savepoint, when the connection is free. */
  nested<T>(transaction: NestedTransaction<Tx, T>): Promise<T>;
  /**
   * Prepares the commit of a transaction that the application has begun (see `DataLayer.watch`). Waits for the work that still runs in the
   * transaction, and rejects if the transaction must be rolled back instead.
   *
   * A COMMIT that is sent through `query` does this automatically. Call it yourself before the ORM's `commit()` if the ORM rejects queries
   * as soon as `commit()` starts.
   */
  beforeCommit(): Promise<void>;
}

/**
 * Describes a transaction that the application begins inside another one, as with `tx.transaction(…)`, for {@link QueryGate.nested}.
 *
 * @publicApi
 */
export interface NestedTransaction<Tx, T> {
  /** The outer transaction, on which the application has requested the nested one. */
  readonly tx: Tx;
  /** Begins a nested transaction in `tx` with the database client's own API, and runs the callback in it. */
  readonly begin: (tx: Tx, callback: (inner: Tx) => Promise<unknown>) => PromiseLike<unknown>;
  /** Runs the application's callback in the nested transaction `inner`. It must first make the queries of `inner` go through `gate`. */
  readonly work: (inner: Tx, gate: QueryGate<Tx>) => Promise<T>;
  /** Runs the application's callback in a new top-level transaction instead. Called if the outer transaction has already been committed. */
  readonly outside: () => Promise<T>;
  /**
   * Whether the application calls commit or rollback itself, instead of passing a callback. The library then can't tell which code belongs
   * to the nested transaction.
   */
  readonly isManual?: boolean;
}
