/**
 * What the library needs of an ORM or database client, and what it offers one. A **handle** (`Tx`) is the client's object for a
 * transaction or a savepoint.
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
   * Sends a statement of the library as it is: in a transaction, or else outside every transaction. It has no parameters. Resolves
   * to the rows, to `{ rows }` or to `[rows, …]`. An error must be the driver's, or have that as its `cause`.
   */
  query(sql: string, tx?: Tx): Promise<unknown>;
  /** Runs a locked method, so that its queries and those of all that it starts use this handle. Nested calls come here, too. */
  enter<T>(tx: Tx, method: () => Promise<T>): Promise<T>;
  /** Runs work at once, so that its queries use no transaction. */
  leave<T>(work: () => T): T;
  /**
   * Returns a handle whose queries pass the gate: the same object or a new one. Without this, or if it returns undefined, the library
   * can't see the queries. Then methods must await them all, and run none beside a nested call.
   */
  route?(tx: Tx, gate: QueryGate<Tx>): Tx | undefined;
  /** Runs the callback in a savepoint of the client. Only for a client that can't work with savepoints that it has not made. */
  savepoint?(tx: Tx, callback: (inner: Tx) => Promise<unknown>): PromiseLike<unknown>;
  /**
   * Ends the connection of a transaction, so that its pool drops it. Called if a ROLLBACK that passes the gate meets the `query_timeout`
   * of `pg`, and the transaction has a lock or was begun inside one. Only for a client that would use that connection again.
   */
  discard?(tx: Tx): Promise<void> | void;
  /** Runs a whole call with `transaction: true`, from before its transaction or savepoint until after it. For an ORM with an identity map. */
  aroundCall?<T>(call: () => Promise<T>): Promise<T>;
  /**
   * Runs inside {@link DataLayer.enter}, just before the locked method. Read cached rows again here, because a nested call may still
   * wait for its key when `enter` begins.
   */
  beforeMethod?(): Promise<void>;
  /**
   * The handle that the ORM gives the running code, if there is one. With {@link DataLayer.watch}, a lock there lasts until that
   * transaction ends. So does the lock of a method that gets a handle as an argument.
   *
   * @param args - the arguments of a locked method that is about to begin, and else empty
   */
  current?(args: readonly unknown[]): Tx | undefined;
  /**
   * Called once, to report the transactions that the application begins itself. It needs `current`, and a `route` that returns the
   * same object. Every COMMIT and ROLLBACK must then pass the gate.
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
  /** Whether it must have the isolation level READ COMMITTED. Otherwise it has the client's default. */
  readonly isReadCommitted: boolean;
  /** Milliseconds that the call waits for it. The library enforces this. It matters only to a client with a shorter limit of its own. */
  readonly waitTime: number;
}

/**
 * Peculiarities of a client. Most clients need none.
 *
 * @publicApi
 */
export interface DataLayerTraits {
  /** Whether it talks to MySQL or MariaDB. Needed with `watch`, because those transactions may begin before the library has asked. */
  readonly isMysql?: boolean;
  /** The most connections of its pool, for the error of waiters that fill it. */
  readonly poolSize?: number | undefined;
  /** Whether it can't send the text that the gate gives it. Then the gate refuses a query that it would rewrite. */
  readonly ignoresGivenText?: boolean;
  /** Whether the queries of a transaction must run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /** Whether a handle rejects queries after the end of its transaction. Then late work without a lock gets that error. */
  readonly refusesAfterEnd?: boolean;
}

/**
 * What a {@link DataLayer} tells the library of the application's own transactions.
 *
 * @publicApi
 */
export interface TransactionObserver<Tx> {
  /** Call it before such a transaction begins. Throws inside a call with `transaction: true`, whose rollback would not undo it. */
  beforeBegin(): void;
  /**
   * Call it after the begin, before the first query. It routes the handle. It ignores one that the library knows already.
   *
   * @param isolation - the name of its isolation level, unless that is the database's default
   */
  begun(tx: Tx, isolation?: string): void;
  /**
   * For an ORM that doesn't pass its transaction on by itself: the handle that a query without one must use. That is the one of a
   * locked call around the running code.
   *
   * @param around - the handle whose callback is running. It is the answer once it has a lock, because a query beside it could wait
   *   for the rows of its own caller.
   */
  joined(around?: Tx): Tx | undefined;
}

/**
 * What an operation does, for a client that knows this without showing SQL. The names are those of tables or models.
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
 * Decides when and where each query of one handle runs, and whether it may run at all. The gate passes handles as the client has made
 * them, before `route`.
 *
 * @publicApi
 */
export interface QueryGate<Tx> {
  /**
   * Runs a query when the connection is free, or rejects if it is refused.
   *
   * @param inside - sends the query in the transaction, with the text that it gets. For {@link Effects}, that text is empty. If a
   *   client keeps state per handle, it sends the query through `newest`, where that is given: the handle of the newest savepoint.
   *   The text may differ from the application's, because the library rewrites some queries.
   * @param outside - sends the original query after the end of the transaction, so never through its handle: through `readOnly` if that
   *   is given, else through the pool. After a rollback, `readOnly` is a read-only transaction, which keeps the query from writing.
   */
  query<T>(
    statement: Statement,
    inside: (sql: string, newest?: Tx) => Promise<T>,
    outside: (readOnly?: Tx) => Promise<T>,
  ): Promise<T>;
  /** Resolves to the text to send for a statement that can't wait for the connection, such as a stream. Rejects if it is refused. */
  admit(sql: string): Promise<string>;
  /** Runs a nested transaction in a savepoint, when the connection is free. */
  nested<T>(transaction: NestedTransaction<Tx, T>): Promise<T>;
  /**
   * With `watch`: waits for the work that has begun in the transaction, and rejects if it must be rolled back instead. A COMMIT that
   * passes the gate does this, too. Call it earlier if the ORM refuses queries from the start of its own `commit()` on.
   */
  beforeCommit(): Promise<void>;
}

/**
 * A nested transaction that the application asks a handle for.
 *
 * @publicApi
 */
export interface NestedTransaction<Tx, T> {
  /** The handle that was asked. */
  readonly tx: Tx;
  /** Runs the client's own nested transaction of a handle around the callback. */
  readonly begin: (tx: Tx, callback: (inner: Tx) => Promise<unknown>) => PromiseLike<unknown>;
  /** Routes the new handle through its gate, and runs the application's work. */
  readonly work: (inner: Tx, gate: QueryGate<Tx>) => Promise<T>;
  /** Runs it as a transaction of the client itself, because the one around it was committed. */
  readonly outside: () => Promise<T>;
  /** Whether the application ends it by hand, so that the library can't tell its code from the code around it. */
  readonly isManual?: boolean;
}
