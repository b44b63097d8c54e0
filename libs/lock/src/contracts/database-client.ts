/** What the library needs of Prisma, Kysely, Knex and Drizzle, and what it offers them. Each has a file in `data-layers/clients/`. */

/** What an operation does, for a client that knows this without showing SQL. The names are those of tables or models. */
export interface Effects {
  readonly reads: readonly string[];
  readonly writes: readonly string[] | 'unknown';
}

/** What the application wants to send: its SQL, or else its effects. */
export type Statement = string | Effects;

/** Decides when and where each query of one transaction runs, and whether it may run at all. */
export interface QueryGate {
  /**
   * @param inside - sends the query in the transaction, with the text that it gets. For {@link Effects}, that text is empty.
   * @param outside - sends it on the client itself, because the transaction is over
   */
  query<T>(statement: Statement, inside: (sql: string) => Promise<T>, outside: () => Promise<T>): Promise<T>;
  /** Returns the text to send for a statement that can't wait for its turn, such as a stream. Throws if it is refused. */
  admit(sql: string): string;
  /**
   * Runs a nested transaction: `inside` a savepoint, or `outside` after the commit. If it is absent, the client runs it itself.
   *
   * @param isManual - whether the application ends it by hand, instead of by the end of a callback
   */
  readonly nested?: <T>(
    inside: () => Promise<T>,
    outside: () => Promise<T>,
    isManual?: boolean,
  ) => Promise<T>;
  /** The gate for a manual savepoint that the running code is in. It counts all its queries as those of this code. */
  forCaller(): QueryGate;
}

/** Runs a statement as it is, and resolves to whatever the client answers. */
export type RawQuery = (tx: never, sql: string) => Promise<unknown>;

/** Enough to write fences. That is all the library has of a client for which the application gives it a `query`. */
export interface DatabaseClient {
  readonly query: RawQuery;
  /** The options of its adapter for a transaction with this isolation level. */
  readonly readCommitted: object;
}

/** A client whose queries the library can see. Its package may be missing, so nothing of it is imported. */
export interface KnownClient extends DatabaseClient {
  readonly name: string;
  /** Its method for raw SQL, by which it is recognised. */
  readonly rawMethod: string;
  /** Whether it sends the text that the gate gives it. If not, the gate can only refuse a query. */
  readonly sendsGivenText: boolean;
  /** Whether it talks to MariaDB or MySQL. Known before any query. */
  readonly isMysql: (client: never) => boolean;
  /** Makes the queries of one `tx` pass the gate. Returns the `tx` for the application, or undefined if that can't be done. */
  readonly route: (tx: never, client: never, gate: QueryGate) => unknown;
  /** The private members that these two use, as paths from the client. They are checked at the start. */
  readonly privateMembers: { readonly isMysql: string; readonly route: readonly string[] };
}

/** A client's compiled query, with the text that the gate has given. */
export function withText<Query extends { readonly sql: string }>(query: Query, sql: string): Query {
  return sql === query.sql ? query : { ...query, sql };
}
