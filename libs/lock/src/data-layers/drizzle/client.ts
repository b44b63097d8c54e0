/**
 * Describes Drizzle as a `KnownClient`, and wraps each `tx` so that its queries and savepoints pass the transaction's gate. Both
 * `clsTransactions()` and `drizzleTransactions()` use this.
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
  // Only postgres.js 4 refuses, and only that driver has `identifier`.
  sendsAfterEnd: ({ session }: Drizzle) => !('identifier' in Object(session['client'])),
  // postgres.js fails a transaction for each failed query, unless that was sent through a savepoint of its own.
  nest: (tx: Drizzle, callback) => nest(tx, tx, callback as Work),
  familyOf,
  poolSize: ({ $client }: { $client?: Pool }) =>
    $client?.options?.max ?? (($client?.pool ?? $client)?.config?.connectionLimit || undefined),
  // Without a pool, all transactions share the session of the client.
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
  // Without a cause, because the caller's error shows only the innermost message.
  throw new Error(
    'transaction: true needs Drizzle 0.34 or later, whose execute() takes a text. Update drizzle-orm.',
  );
}

/** Only a client that a pool has lent has `release`, and will be replaced. */
function discard({ session }: Drizzle): void {
  const client = session['client'] as { release?: unknown; end?(): unknown } | undefined;
  if (client?.release !== undefined) void client.end?.();
}

/** A pool of `pg` or postgres.js has `options`. One of `mysql2` has a `config`, or wraps a pool that has. */
interface Pool {
  readonly options?: { readonly max?: number };
  readonly config?: { readonly connectionLimit?: number };
  readonly pool?: Pool;
}

export type Prepare = (query: Query, ...more: unknown[]) => Prepared;

interface Session extends Record<string, unknown> {
  /** Drizzle's own methods, once they are wrapped. */
  [NATIVE]?: Readonly<Record<string, unknown>>;
}

const NATIVE = Symbol('native methods');

/** The methods of a session that every query passes. Some previews of 1.0 prepare `tx.query.…` with the second. */
export const PREPARE_METHODS = ['prepareQuery', 'prepareRelationalQuery'];

/** The methods of a statement that send it, and return a promise. */
export const SEND_METHODS = ['execute', 'all'] as readonly string[] as readonly 'execute'[];

/** The methods of a session that write without showing their SQL. Only Drizzle's own driver for PostgreSQL has them. */
const BULK_WRITES = ['bulkInsert', 'bulkUpdate'];

type Work = (tx: Drizzle) => Promise<unknown>;

interface Drizzle {
  session: Session;
  transaction: (work: Work, ...more: unknown[]) => Promise<unknown>;
}

/** Per routed handle: Drizzle's own `transaction`. In some previews of 1.0 it is bound to the handle, and not on its class. */
const nativeTransactions = new WeakMap<Drizzle, Drizzle['transaction']>();

/** Drizzle's own nested transaction. Most drivers would give it the same session, which could not tell its queries from others. */
function nest(tx: Drizzle, self: Drizzle, work: Work, ...more: unknown[]): Promise<unknown> {
  const { session } = self;
  // It reads the session before its first `await`.
  self.session = Object.create(session) as Session;
  try {
    return (nativeTransactions.get(tx) ?? tx.transaction).call(self, work, ...more);
  } finally {
    self.session = session;
  }
}

/** The gate may choose another handle than the one that the application has copied. That handle then gets what the copy has changed. */
function withChangesOf<T extends object>(copy: T | undefined, original: T, chosen: T): T {
  if (copy === undefined || copy === original) return chosen;
  const changes: Partial<T> = {};
  // The connection is always that of the chosen handle.
  for (const name in copy)
    if (name !== 'client' && typeof copy[name] !== 'function' && copy[name] !== original[name])
      changes[name] = copy[name];
  return Object.keys(changes).length === 0 ? chosen : Object.assign(Object.create(chosen) as T, changes);
}

function callNative(session: Session, name: string, ...args: unknown[]): unknown {
  return ((session[NATIVE] ?? session)[name] as Method).apply(session, args);
}

/** Wraps the session and the `transaction()` of this one transaction or savepoint. */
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

/** Returns a replacement for the method `name` of a `tx`'s session. The statements that the replacement prepares pass the gate. */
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
