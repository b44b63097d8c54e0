/** What `clsTransactions()` needs of Prisma, Kysely, Knex and Drizzle to make a `DataLayer`. Each has a `client.ts` in its folder. */
import type { NestedTransaction, QueryGate, Statement } from '../data-layer.js';
import type { LockIntegrations } from '../integrations.js';

/** A transaction or savepoint. */
export interface Undoable {
  /** Whether it was rolled back, alone or with one around it. */
  readonly isUndone: boolean;
}

/** The gate as the library's own clients see it. Kysely and MikroORM 6 need these members, because they send some statements past it. */
export interface ClientGate<Tx> extends QueryGate<Tx> {
  /** Throws if this statement would end a transaction with a lock. */
  refuseIfEnding(sql: string): void;
  /** The gate for a handle that a statement has just made: that of the savepoint which the adapter is beginning, or else this one. */
  ofNewHandle(): ClientGate<Tx>;
  /** Sends a ROLLBACK at once, and calls `DataLayer.discard` if that times out. */
  rollBackOrDiscard?<T>(send: () => Promise<T>): Promise<T>;
}

/** A gate that may also show its level, and ask for the values of a statement's parameters. Every {@link QueryGate} is one. */
export interface ParameterGate<Tx> extends QueryGate<Tx> {
  readonly level?: Undoable;
  /** The same gate for an operation of the injected client, which would have had its own connection without the lock. */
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
  /** Its switch in the option `integrations`. */
  readonly integration: keyof LockIntegrations;
  /** Gets each provider and, with the switch `clients`, each value of its fields. It ignores or throws at what is no such client. */
  watch(value: object): void;
  /** Gets each argument of a locked method, which may be a deep mock that answers every name with a function. */
  isOpenTransaction(value: Readonly<Record<string, unknown>>): boolean;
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
  readonly name: 'Prisma' | 'Drizzle' | 'Knex' | 'Kysely';
  /** Its method for raw SQL, by which it is recognised. */
  readonly rawMethod: string;
  /** Whether it sends the text that the gate gives it. If not, the gate can only refuse a query. */
  readonly sendsGivenText: boolean;
  /** Whether `route` leaves the `tx` alone and returns a new one. Then a savepoint without a handle of the client can get one. */
  readonly routesCopy?: boolean;
  /** Whether its queries must run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /** Whether a handle still sends queries after the end of its transaction, on a connection that others may have by then. */
  readonly sendsAfterEnd?: (client: never) => boolean;
  /** Makes the savepoints of locked calls, if the client can't work with those that it doesn't know of. */
  readonly nest?: NestedTransaction<never, unknown>['begin'];
  /** Known before any query. Undefined for a database whose SQL the library doesn't know. */
  readonly familyOf: (client: never) => 'postgres' | 'mysql' | undefined;
  /** Makes the queries of one `tx` pass a {@link QueryGate}. Returns the `tx` for the application, or undefined if that can't be done. */
  readonly route: (tx: never, client: never, gate: never) => unknown;
  /** See `DataLayer.discard`. */
  readonly discard?: (tx: never) => Promise<void> | void;
  /** Called at the start in place of `discard`, for a client that hides its connections and its ROLLBACK. */
  readonly guardRollbacks?: (client: never) => void;
  /** Whether a BEGIN that arrives after the `query_timeout` of `pg` leaves its transaction open in the pool. */
  readonly keepsLateBegin?: boolean;
  /** The most connections of its pool, if it shows that. */
  readonly poolSize?: (client: never) => number | undefined;
  /** The private members that the library uses, as paths from the client. They are checked at the start. */
  readonly privateMembers: readonly string[];
}

/** How `pg` fails a statement after its `query_timeout`. The error has no code. */
export const READ_TIMEOUT = 'Query read timeout';

/** A client's compiled query, with the text that the gate has given. */
export function withText<Query extends { readonly sql: string }>(query: Query, sql: string): Query {
  return sql === query.sql ? query : { ...query, sql };
}
