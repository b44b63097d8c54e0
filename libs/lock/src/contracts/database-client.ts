/** What the library needs of Prisma, Kysely, Knex and Drizzle, and what it offers them. Each has a file in `data-layers/clients/`. */

/** What an operation does, for a client that knows this without showing SQL. The names are those of tables or models. */
export interface Effects {
  readonly reads: readonly string[];
  readonly writes: readonly string[] | 'unknown';
}

/** What the application wants to send: its SQL, or else its effects. */
export type Statement = string | Effects;

/**
 * Decides when and where each query of one handle runs, and whether it may run at all. A **handle** (`Tx`) is the client's object for
 * a transaction or a savepoint. The gate passes handles as the client has made them, before `route`.
 */
export interface QueryGate<Tx> {
  /**
   * @param inside - sends the query in the transaction, with the text that it gets. For {@link Effects}, that text is empty. If a
   *   client keeps state per handle, it sends the query through `newest`, where that is given: the handle of the newest savepoint.
   * @param outside - sends it after the end of the transaction: through `readOnly` if that is given, else on the client itself
   */
  query<T>(
    statement: Statement,
    inside: (sql: string, newest?: Tx) => Promise<T>,
    outside: (readOnly?: Tx) => Promise<T>,
  ): Promise<T>;
  /** Resolves to the text to send for a statement that can't wait for its turn, such as a stream. Rejects if it is refused. */
  admit(sql: string): Promise<string>;
  /** Throws if this statement would end a transaction with a lock. For statements that the client sends past the gate. */
  refuseIfEnding(sql: string): void;
  /** The gate for a handle that a statement has just made: that of the savepoint which the adapter is beginning, or else this one. */
  ofNewHandle(): QueryGate<Tx>;
  /** Runs a nested transaction in a savepoint, when that has its turn. */
  nested<T>(transaction: NestedTransaction<Tx, T>): Promise<T>;
}

/** A nested transaction that the application asks a handle for. */
export interface NestedTransaction<Tx, T> {
  readonly tx: Tx;
  /** Runs the client's own nested transaction of a handle around the callback. */
  readonly begin: (tx: Tx, callback: (inner: Tx) => Promise<unknown>) => PromiseLike<unknown>;
  /** Routes the new handle through its gate, and runs the application's work. */
  readonly work: (inner: Tx, gate: QueryGate<Tx>) => Promise<T>;
  /** Runs it as a transaction of the client itself, because the one around it was committed. */
  readonly outside: () => Promise<T>;
  /** Whether the application ends it by hand, instead of by the end of a callback. */
  readonly isManual?: boolean;
}

/** Runs a statement as it is, and resolves to whatever the client answers. */
export type RawQuery = (tx: never, sql: string) => Promise<unknown>;

/** Enough to write fences. That is all the library has of a client for which the application gives it a `query`. */
export interface DatabaseClient {
  readonly query: RawQuery;
  /** The options of its adapter for a transaction with this isolation level. */
  readonly readCommitted: object;
  /** The option of its adapter that limits the wait for a connection, in milliseconds, if the client has a short limit of its own. */
  readonly waitOption?: string;
}

/** A client whose queries the library can see. Its package may be missing, so nothing of it is imported. */
export interface KnownClient extends DatabaseClient {
  readonly name: string;
  /** Its method for raw SQL, by which it is recognised. */
  readonly rawMethod: string;
  /** Whether it sends the text that the gate gives it. If not, the gate can only refuse a query. */
  readonly sendsGivenText: boolean;
  /** Whether `route` leaves the `tx` alone and returns a new one. Then a savepoint without a handle of the client can get one. */
  readonly routesCopy?: boolean;
  /** Whether its queries must run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /** Whether a handle still sends queries after the end of its transaction, on a connection that others may have by then. */
  readonly sendsAfterEnd?: boolean;
  /** Makes the savepoints of locked calls, if the client can't work with those that it doesn't know of. */
  readonly nest?: NestedTransaction<never, unknown>['begin'];
  /** Whether it talks to MariaDB or MySQL. Known before any query. */
  readonly isMysql: (client: never) => boolean;
  /** Makes the queries of one `tx` pass a {@link QueryGate}. Returns the `tx` for the application, or undefined if that can't be done. */
  readonly route: (tx: never, client: never, gate: never) => unknown;
  /** The most connections of its pool, if it shows that. */
  readonly poolSize?: (client: never) => number | undefined;
  /** The private members that `isMysql` and `route` use, as paths from the client. They are checked at the start. */
  readonly privateMembers: { readonly isMysql: string; readonly route: readonly string[] };
}

/** A client's compiled query, with the text that the gate has given. */
export function withText<Query extends { readonly sql: string }>(query: Query, sql: string): Query {
  return sql === query.sql ? query : { ...query, sql };
}
