/** What `clsTransactions()` needs of Prisma, Kysely, Knex and Drizzle to make a `DataLayer`. Each has a `client.ts` in its folder. */
import type { NestedTransaction, QueryGate, Statement } from '../data-layer.js';
import type { LockIntegrations } from '../integrations.js';

/** A transaction or savepoint. */
export interface Undoable {
  /** Whether this transaction or savepoint was rolled back, alone or with an enclosing one. */
  readonly isUndone: boolean;
}

/**
 * A {@link QueryGate} with further methods for the built-in clients. Kysely and MikroORM 6 need them, because they send some statements
 * without passing `query()`.
 */
export interface ClientGate<Tx> extends QueryGate<Tx> {
  /** Throws if this statement would end a transaction with a lock. */
  refuseIfEnding(sql: string): void;
  /**
   * Returns the gate for a handle that the client has just made. If the adapter is beginning a savepoint, that is the gate of the
   * savepoint. Otherwise it is this gate.
   */
  ofNewHandle(): ClientGate<Tx>;
  /** Sends a ROLLBACK at once, and calls `DataLayer.discard` if that times out. */
  rollBackOrDiscard?<T>(send: () => Promise<T>): Promise<T>;
}

/**
 * A {@link QueryGate} that can also take the values of a statement's parameters, and may expose its level. Every `QueryGate` fits this
 * type.
 */
export interface ParameterGate<Tx> extends QueryGate<Tx> {
  readonly level?: Undoable;
  /**
   * Returns this gate for a query that the application sends through its injected client instead of a `tx`. Without the lock, such a query
   * would have run on a connection of its own.
   */
  forClient?(): ParameterGate<Tx>;
  query<T>(
    statement: Statement,
    inside: (sql: string, newest?: Tx) => Promise<T>,
    outside: (readOnly?: Tx) => Promise<T>,
    parameters?: () => unknown,
  ): Promise<T>;
}

/** How the library finds and watches one kind of client, with or without a data layer. Each client's `watch.ts` has one. */
export interface ClientWatch {
  /** The switch in the option `integrations` that turns this watching off. */
  readonly integration: keyof LockIntegrations;
  /**
   * Called with each provider. If the switch is `clients`, it is also called with the value of each field of a provider. For a value that
   * is not this kind of client, it does nothing or throws.
   */
  watch(value: object): void;
  /**
   * Whether an argument of a locked method is an open transaction of this client. In a test, the argument may be a deep mock, which returns
   * a function for every name.
   */
  isOpenTransaction(value: Readonly<Record<string, unknown>>): boolean;
}

/** Runs a statement as it is, and resolves to whatever the client answers. */
export type RawQuery = (tx: never, sql: string) => Promise<unknown>;

/**
 * The least that the library needs of a client: enough to write fencing tokens. For a client that the library doesn't know, the application
 * supplies `query`.
 */
export interface DatabaseClient {
  readonly query: RawQuery;
  /** The options that make the client's nestjs-cls adapter begin a transaction with READ COMMITTED. */
  readonly readCommitted: object;
  /**
   * The name of the adapter's option that limits the wait for a connection, in milliseconds. Only for a client whose own default limit is
   * short.
   */
  readonly waitOption?: string;
}

/** A client whose queries the library can intercept. The client's package may not be installed, so nothing is imported from it. */
export interface KnownClient extends DatabaseClient {
  readonly name: 'Prisma' | 'Drizzle' | 'Knex' | 'Kysely';
  /** The name of the client's method for raw SQL, by which the library recognises the client. */
  readonly rawMethod: string;
  /** Whether the client sends the SQL that the gate returns. If not, the gate can reject a query, but can't rewrite it. */
  readonly sendsGivenText: boolean;
  /**
   * Whether `route` returns a new `tx` instead of changing the given one. If so, the library can make a handle for a savepoint that the
   * client has none for.
   */
  readonly routesCopy?: boolean;
  /** Whether the queries of one transaction must run one at a time, even without a lock. */
  readonly needsOrder?: boolean;
  /** Whether a `tx` still sends queries after its transaction has ended. Another request may be using that connection by then. */
  readonly sendsAfterEnd?: (client: never) => boolean;
  /**
   * Begins the savepoint of a nested locked call through the client. Only for a client that breaks if the library sends SAVEPOINT itself.
   */
  readonly nest?: NestedTransaction<never, unknown>['begin'];
  /** The kind of database, read from the client's settings without a query. Undefined for a database whose SQL the library doesn't know. */
  readonly familyOf: (client: never) => 'postgres' | 'mysql' | undefined;
  /** Makes the queries of one `tx` pass a {@link QueryGate}. Returns the `tx` for the application, or undefined if that can't be done. */
  readonly route: (tx: never, client: never, gate: never) => unknown;
  /** See `DataLayer.discard`. */
  readonly discard?: (tx: never) => Promise<void> | void;
  /** Called at startup, instead of `discard`, for a client that shows neither its connections nor its ROLLBACK statements. */
  readonly guardRollbacks?: (client: never) => void;
  /** Whether a BEGIN that arrives after the `query_timeout` of `pg` leaves its transaction open in the pool. */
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

/** Returns a client's compiled query with the SQL that the gate has returned, which may be rewritten. */
export function withText<Query extends { readonly sql: string }>(query: Query, sql: string): Query {
  return sql === query.sql ? query : { ...query, sql };
}
