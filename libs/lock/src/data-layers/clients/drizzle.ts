import type { QueryGate } from '../../contracts/data-layer.js';
import { withText, type KnownClient } from '../../contracts/database-client.js';

export const DRIZZLE: KnownClient = {
  name: 'Drizzle',
  rawMethod: 'execute',
  query: async (tx: { execute: (sql: string) => PromiseLike<unknown> }, sql) => tx.execute(sql),
  readCommitted: { isolationLevel: 'read committed' },
  sendsGivenText: true,
  sendsAfterEnd: true,
  // postgres.js fails a transaction for each failed query, unless that was sent through a savepoint of its own.
  nest: (tx: Drizzle, callback) => nest(tx, callback as Work),
  isMysql: (client: { dialect?: { escapeName?: (name: string) => string } }) =>
    client.dialect?.escapeName?.('a') === '`a`',
  poolSize: (client: { $client?: { options?: { max?: number } } }) => client.$client?.options?.max,
  // Without a pool, all transactions share the session of the client.
  route: (tx: Drizzle, client: Drizzle, gate: QueryGate<Drizzle>) =>
    tx.session === client.session ? undefined : routeDrizzle(tx, client, gate),
  privateMembers: { isMysql: 'dialect.escapeName', route: ['session.prepareQuery'] },
};

interface Prepared {
  execute: (values?: unknown) => Promise<unknown>;
  /** Only on MariaDB and MySQL. */
  iterator?: (values?: unknown) => AsyncIterable<unknown>;
  joinsNotNullableMap?: unknown;
}

interface Session {
  prepareQuery: (query: { readonly sql: string }, ...more: unknown[]) => Prepared;
  /** Drizzle's own `prepareQuery`, once that is wrapped. */
  [PREPARE]?: Session['prepareQuery'];
}

const PREPARE = Symbol('prepareQuery');

type Work = (tx: Drizzle) => Promise<unknown>;

interface Drizzle {
  readonly session: Session;
  transaction: (work: Work, ...more: unknown[]) => Promise<unknown>;
}

/** Drizzle's own nested transaction. Most drivers would give it the same session, which could not tell its queries from others. */
function nest(tx: Drizzle, work: Work, ...more: unknown[]): Promise<unknown> {
  const { transaction } = Object.getPrototypeOf(tx) as Drizzle;
  const session = Object.create(tx.session) as Session;
  return transaction.call(Object.create(tx, { session: { value: session } }), work, ...more);
}

/** Wraps the session and the `transaction()` of this one transaction or savepoint. */
function routeDrizzle(tx: Drizzle, client: Drizzle, gate: QueryGate<Drizzle>): Drizzle {
  const { session } = tx;
  session[PREPARE] ??= session.prepareQuery;
  session.prepareQuery = (query, ...more) => {
    const prepareOn = ({ session: other }: Drizzle, sql: string): Prepared =>
      (other[PREPARE] ?? other.prepareQuery).call(other, withText(query, sql), ...more);
    const prepared = prepareOn(tx, query.sql);
    const execute = prepared.execute.bind(prepared);
    const again = (on: Drizzle, sql: string): Prepared =>
      Object.assign(prepareOn(on, sql), { joinsNotNullableMap: prepared.joinsNotNullableMap });
    prepared.execute = (values) =>
      gate.query(
        query.sql,
        (sql, newest = tx) =>
          sql === query.sql && newest === tx ? execute(values) : again(newest, sql).execute(values),
        (readOnly = client) => again(readOnly, query.sql).execute(values),
      );
    if (prepared.iterator !== undefined) {
      prepared.iterator = async function* (values) {
        yield* again(tx, await gate.admit(query.sql)).iterator?.(values) ?? [];
      };
    }
    return prepared;
  };
  tx.transaction = (work, ...more) =>
    gate.nested({
      tx,
      begin: (on, callback) => nest(on, callback, ...more),
      work: (inner, innerGate) => work(routeDrizzle(inner, client, innerGate)),
      outside: () => client.transaction(work, ...more),
    });
  return tx;
}
