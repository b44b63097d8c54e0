/**
 * Describes Drizzle as a `KnownClient`, and wraps each `tx` so that its queries and savepoints pass the transaction's `QueryGate`, which
 * decides when and whether they run. Both `clsTransactions()` and `drizzleTransactions()` use this.
 */
import { type Method } from '../../utils/wrap-method.js';
import { familyOf, type Prepared, type Query } from './private-members.js';
import type { QueryGate } from '../../contracts/data-layer.js';
import { withText, type KnownClient, type ParameterGate } from '../../contracts/internal/database-client.js';
import { iterateAndDrain, type Connection } from './iterator-drain.js';
import { copyOfValues } from '../shared/copy-query-values.js';

export const DRIZZLE: KnownClient = {
  name: 'Drizzle',
  rawMethod: 'execute',
  query: send,
  readCommitted: { isolationLevel: 'read committed' },
  sendsGivenText: true,
  // Only postgres.js 4 rejects a query on a `tx` whose transaction has ended. That driver is recognized by its member `identifier`.
  sendsAfterEnd: ({ session }: Drizzle) => !('identifier' in Object(session['client'])),
  // A nested locked call uses Drizzle's own savepoint, because postgres.js fails the whole transaction after a failed query, unless the
  // query ran in a savepoint that the driver has made.
  nest: (tx: Drizzle, callback) => nest(tx, tx, callback as Work),
  familyOf,
  poolSize: ({ $client }: { $client?: Pool }) =>
    $client?.options?.max ?? (($client?.pool ?? $client)?.config?.connectionLimit || undefined),
  // Wraps a `tx` so that the library can intercept its queries. That is impossible without a connection pool: the `tx` then shares its
  // session with the client, so their queries can't be told apart.
  route: (tx: Drizzle, client: Drizzle, gate: QueryGate<Drizzle>) =>
    tx.session === client.session ? undefined : routeDrizzle(tx, client, gate),
  discard,
  privateMembers: ['dialect.escapeName', 'session.prepareQuery'],
};

async function send(tx: { execute: (sql: string) => PromiseLike<unknown> }, sql: string): Promise<unknown> {
  try {
    return tx.execute(sql);
  } catch (error) {
    if (!(error instanceof TypeError && error.message.includes('getSQL'))) throw error;
  }
  // This error has no `cause`, because the error that the caller finally gets shows only the innermost message.
  throw new Error(
    'transaction: true needs Drizzle 0.34 or later, whose execute() takes a text. Update drizzle-orm.',
  );
}

/**
 * Closes the connection of a transaction, so that the pool replaces it. A connection without `release` comes from no pool, and stays open,
 * because nothing would replace it.
 */
function discard({ session }: Drizzle): void {
  const client = session['client'] as { release?: unknown; end?(): unknown } | undefined;
  if (client?.release !== undefined) void client.end?.();
}

/**
 * Where the drivers keep the size of their pool. A pool of `pg` or postgres.js has `options`. A pool of `mysql2` has a `config`, or wraps a
 * `pool` that has one.
 */
interface Pool {
  readonly options?: { readonly max?: number };
  readonly config?: { readonly connectionLimit?: number };
  readonly pool?: Pool;
}

export type Prepare = (query: Query, ...more: unknown[]) => Prepared;

interface Session extends Record<string, unknown> {
  /** The session's original methods, which are saved here before the library wraps them. */
  [NATIVE]?: Readonly<Record<string, unknown>>;
}

const NATIVE = Symbol('native methods');

/**
 * The methods of a Drizzle session that prepare queries. Every query passes one of them. Some previews of Drizzle 1.0 prepare `tx.query.…`
 * with `prepareRelationalQuery`.
 */
export const PREPARE_METHODS = ['prepareQuery', 'prepareRelationalQuery'];

/** The methods that execute a prepared statement of Drizzle, and return a promise. */
export const SEND_METHODS = ['execute', 'all'] as readonly string[] as readonly 'execute'[];

/** The methods of a session that write without showing their SQL. Only Drizzle's own driver for PostgreSQL has them. */
const BULK_WRITES = ['bulkInsert', 'bulkUpdate'];

type Work = (tx: Drizzle) => Promise<unknown>;

interface Drizzle {
  session: Session;
  transaction: (work: Work, ...more: unknown[]) => Promise<unknown>;
}

/**
 * The original `transaction()` of each `tx` that the library has wrapped. It is saved per `tx`, because in some previews of Drizzle 1.0 the
 * method is bound to the `tx`, and is not on its class.
 */
const nativeTransactions = new WeakMap<Drizzle, Drizzle['transaction']>();

/**
 * Runs Drizzle's original nested transaction with a session object of its own. Most drivers would reuse the outer session, and then the
 * library could not tell the savepoint's queries from those of the outer transaction.
 */
function nest(tx: Drizzle, self: Drizzle, work: Work, ...more: unknown[]): Promise<unknown> {
  const { session } = self;
  // The session needs replacing only during this call, because Drizzle reads it before its first `await`.
  self.session = Object.create(session) as Session;
  try {
    return (nativeTransactions.get(tx) ?? tx.transaction).call(self, work, ...more);
  } finally {
    self.session = session;
  }
}

/**
 * Applies the application's changes of a Drizzle `tx` or session to another one. The application may query through its own modified copy of
 * a `tx`. The library may send that query through another `tx`, such as a savepoint's, and the modifications must not get lost.
 *
 * @param copy - the application's modified copy of `original`
 * @param chosen - the `tx` or session through which the library sends the query
 * @returns `chosen`, or a view of it with the properties in which `copy` differs from `original`.
 */
function withChangesOf<T extends object>(copy: T | undefined, original: T, chosen: T): T {
  if (copy === undefined || copy === original) return chosen;
  const changes: Partial<T> = {};
  // Collects the properties that the application has changed on its copy. `client` is left out: it is the database connection, and the
  // query must run on the connection that the library has picked.
  for (const name in copy)
    if (name !== 'client' && typeof copy[name] !== 'function' && copy[name] !== original[name])
      changes[name] = copy[name];
  return Object.keys(changes).length === 0 ? chosen : Object.assign(Object.create(chosen) as T, changes);
}

function callNative(session: Session, name: string, ...args: unknown[]): unknown {
  return ((session[NATIVE] ?? session)[name] as Method).apply(session, args);
}

/** Wraps the `tx` of one transaction or savepoint, so that the library can delay or reject its queries and nested savepoints. */
function routeDrizzle(tx: Drizzle, client: Drizzle, gate: QueryGate<Drizzle>): Drizzle {
  const { session } = tx;
  const has = (name: string): boolean => typeof session[name] === 'function';
  session[NATIVE] ??= Object.fromEntries(
    [...PREPARE_METHODS, ...BULK_WRITES].map((name) => [name, session[name]]),
  );
  for (const name of PREPARE_METHODS.filter(has)) session[name] = routePrepare(name, tx, client, gate);
  for (const name of BULK_WRITES.filter(has)) {
    session[name] = function (this: Session, ...args: unknown[]) {
      return gate.query(
        { reads: [], writes: 'unknown' },
        async (_sql, newest = tx) =>
          await callNative(withChangesOf(this, session, newest.session), name, ...args),
        async (readOnly = client) => await callNative(readOnly.session, name, ...args),
      );
    };
  }
  if (!nativeTransactions.has(tx)) nativeTransactions.set(tx, tx.transaction);
  tx.transaction = function (this: Drizzle | undefined, work, ...more) {
    const selfOn = (on: Drizzle): Drizzle => {
      const self = withChangesOf(this, tx, on);
      if (self !== on) self.session = withChangesOf(this?.session, session, on.session);
      return self;
    };
    return gate.nested({
      tx,
      begin: (on, callback) => nest(on, selfOn(on), callback, ...more),
      work: (inner, innerGate) => work(routeDrizzle(inner, client, innerGate)),
      outside: () => selfOn(client).transaction(work, ...more),
    });
  };
  return tx;
}

/** The parameters of a query, with the given values in place of its placeholders. */
export function parametersOf({ params = [] }: Query, values: unknown): readonly unknown[] {
  return params.map((each) => {
    const name = (each as { readonly name?: string } | null | undefined)?.name;
    return name === undefined ? each : (values as Readonly<Record<string, unknown>> | undefined)?.[name];
  });
}

/**
 * Returns a replacement for a method such as `prepareQuery` on the session of a `tx`. A statement from the replacement doesn't execute
 * directly. It goes through the transaction's `QueryGate`, which may delay or reject the statement.
 */
export function routePrepare(
  name: string,
  tx: Drizzle,
  client: Drizzle,
  gate: ParameterGate<Drizzle>,
): Prepare {
  const { session } = tx;
  return function (this: Session, query, ...more) {
    const prepareOn = (on: Drizzle, sql: string): Prepared =>
      callNative(withChangesOf(this, session, on.session), name, withText(query, sql), ...more) as Prepared;
    const prepared = prepareOn(tx, query.sql);
    const again = (on: Drizzle, sql: string): Prepared =>
      Object.assign(prepareOn(on, sql), { joinsNotNullableMap: prepared.joinsNotNullableMap });
    for (const method of SEND_METHODS.filter((each) => each in prepared)) {
      const native = prepared[method].bind(prepared);
      prepared[method] = (given) => {
        const values = copyOfValues(given);
        return gate.query(
          query.sql,
          (sql, newest = tx) =>
            sql === query.sql && newest === tx ? native(values) : again(newest, sql)[method](values),
          (readOnly = client) => again(readOnly, query.sql)[method](values),
          () => parametersOf(query, values),
        );
      };
    }
    if (prepared.iterator !== undefined) {
      prepared.iterator = async function* (values) {
        const rows = again(tx, await gate.admit(query.sql)).iterator?.(values);
        if (rows !== undefined) yield* iterateAndDrain(rows, session['client'] as Connection);
      };
    }
    return prepared;
  };
}
