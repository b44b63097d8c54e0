/**
 * The interfaces through which the library uses Prisma, Kysely, Knex and Drizzle, for example to intercept their queries. Each client's
 * folder has a `client.ts`, from which `clsTransactions()` builds a `DataLayer`.
 */
import type { NestedTransaction, QueryGate, Statement } from '../data-layer.js';
import type { LockIntegrations } from '../integrations.js';

/** Tells whether a transaction or savepoint has been rolled back. */
export interface Undoable {
  /** Whether this transaction or savepoint was rolled back, alone or with an enclosing one. */
  readonly isUndone: boolean;
}

/**
 * The library's query interceptor ({@link QueryGate}), with extra methods for Kysely and MikroORM 6. Those clients send some statements
 * without going through the interceptor's `query()`.
 */
export interface ClientGate<Tx> extends QueryGate<Tx> {
  /** Throws if this statement, such as a COMMIT, would end a transaction in which a lock is held. */
  refuseIfEnding(sql: string): void;
  /**
   * Returns the query interceptor for a transaction object that the database client has just created. If the nestjs-cls adapter is
   * beginning a savepoint, the result is that savepoint's interceptor. Otherwise it is `this`.
   */
  ofNewHandle(): ClientGate<Tx>;
  /** Sends a ROLLBACK with `send`, without queueing it. If the ROLLBACK times out, `DataLayer.discard` closes the connection. */
  rollBackOrDiscard?<T>(send: () => Promise<T>): Promise<T>;
}

/**
 * The library's query interceptor ({@link QueryGate}) with optional extras. `query()` also accepts the values of the statement's
 * parameters, and `level` is the transaction or savepoint that the queries run in. Every `QueryGate` fits this type.
 */
export interface ParameterGate<Tx> extends QueryGate<Tx> {
  readonly level?: Undoable;
  /**
   * Returns the query interceptor for queries that the application sends on its injected database client, and not on a `tx`. Such queries
   * need their own handling: without the lock, they would have run on another connection, outside this transaction.
   */
  forClient?(): ParameterGate<Tx>;
  query<T>(
    statement: Statement,
    inside: (sql: string, newest?: Tx) => Promise<T>,
    outside: (readOnly?: Tx) => Promise<T>,
    parameters?: () => unknown,
  ): Promise<T>;
}

/**
 * Recognizes one kind of database client, such as Prisma, among the application's providers, and observes its transactions. A lock inside
 * such a transaction can then last until the commit, even if the option `transactions` isn't configured. Each supported client has an
 * implementation in its `watch.ts`.
 */
export interface ClientWatch {
  /** The property of the `LockModule` option `integrations` with which users turn off the watching of this client. */
  readonly integration: keyof LockIntegrations;
  /**
   * Starts watching the transactions of `value`, if it is this kind of database client. For any other value, it does nothing or throws.
   * Called with each provider, and, if `integration` is `'clients'`, also with each field of each provider.
   */
  watch(value: object): void;
  /**
   * Whether an argument of a locked method is an open transaction of this client. In a test, the argument may be a deep mock, which returns
   * a function for every name.
   */
  isOpenTransaction(value: Readonly<Record<string, unknown>>): boolean;
}

/** Sends SQL unchanged in the transaction `tx`, and resolves to the database client's raw response. */
export type RawQuery = (tx: never, sql: string) => Promise<unknown>;

/**
 * Describes how to begin a transaction and send raw SQL with a database client. That is enough to write a lock's fencing token into the
 * lock table. If the library doesn't know the client, the application supplies `query`.
 */
export interface DatabaseClient {
  readonly query: RawQuery;
  /** The options that make the client's nestjs-cls adapter begin a transaction with READ COMMITTED. */
  readonly readCommitted: object;
  /**
   * The name of the transaction option that limits the wait for a connection in milliseconds, such as Prisma's `maxWait`. Set only if the
   * client's default limit is short.
   */
  readonly waitOption?: string;
}

/** A client whose queries the library can intercept. The client's package may not be installed, so nothing is imported from it. */
export interface KnownClient extends DatabaseClient {
  readonly name: 'Prisma' | 'Drizzle' | 'Knex' | 'Kysely';
  /** The name of the client's method for raw SQL, by which the library recognises the client. */
  readonly rawMethod: string;
  /** Whether the client can send SQL that the library has rewritten. If false, the library can reject a query, but can't change it. */
  readonly sendsGivenText: boolean;
  /**
   * Whether `route` returns a copy of `tx` instead of patching it. The library can then give each savepoint its own copy, even if the
   * client reuses the outer `tx` there, as Prisma does.
   */
  readonly routesCopy?: boolean;
  /** Whether the queries of one transaction must run one at a time, even without a lock. */
  readonly needsOrder?: boolean;
  /** Whether a `tx` still sends queries after its transaction has ended. Another request may be using that connection by then. */
  readonly sendsAfterEnd?: (client: never) => boolean;
  /**
   * Begins the savepoint of a nested locked call with the database client's own API. Set only if the client breaks when the library sends
   * SAVEPOINT itself.
   */
  readonly nest?: NestedTransaction<never, unknown>['begin'];
  /** The kind of database, read from the client's settings without a query. Undefined for a database whose SQL the library doesn't know. */
  readonly familyOf: (client: never) => 'postgres' | 'mysql' | undefined;
  /**
   * Sends all queries of `tx` through the library's query interceptor, `gate`. Returns the `tx` that the application should use, or
   * undefined if the queries can't be intercepted.
   */
  readonly route: (tx: never, client: never, gate: never) => unknown;
  /** Closes the connection of a transaction whose ROLLBACK has timed out, so that the pool doesn't reuse it. See `DataLayer.discard`. */
  readonly discard?: (tx: never) => Promise<void> | void;
  /**
   * Patches the client at startup, so that it closes a connection whose ROLLBACK has timed out. It replaces `discard` for a client that
   * hides its connections and its ROLLBACK statements, as Prisma does.
   */
  readonly guardRollbacks?: (client: never) => void;
  /**
   * Whether the client returns a connection to the pool with an open transaction, if the BEGIN completes after the `query_timeout` of `pg`.
   * The library then warns of such a timeout.
   */
  readonly keepsLateBegin?: boolean;
  /** The size of the client's pool, if the client shows it. */
  readonly poolSize?: (client: never) => number | undefined;
  /**
   * The private members of the client that the library uses, as paths such as `session.prepareQuery`. The startup checks that they exist.
   */
  readonly privateMembers: readonly string[];
}

/** How `pg` fails a statement after its `query_timeout`. The error has no code. */
export const READ_TIMEOUT = 'Query read timeout';

/** Returns a client's compiled query with its SQL replaced by `sql`, which the library may have rewritten. */
export function withText<Query extends { readonly sql: string }>(query: Query, sql: string): Query {
  return sql === query.sql ? query : { ...query, sql };
}
