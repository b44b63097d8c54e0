import { withText, type KnownClient, type QueryGate } from '../../contracts/database-client.js';

export const DRIZZLE: KnownClient = {
  name: 'Drizzle',
  rawMethod: 'execute',
  query: async (tx: { execute: (sql: string) => PromiseLike<unknown> }, sql) => tx.execute(sql),
  readCommitted: { isolationLevel: 'read committed' },
  sendsGivenText: true,
  isMysql: (client: { dialect?: { escapeName?: (name: string) => string } }) =>
    client.dialect?.escapeName?.('a') === '`a`',
  route: routeDrizzle,
  privateMembers: { isMysql: 'dialect.escapeName', route: ['session.prepareQuery'] },
};

interface Drizzle {
  readonly session: {
    prepareQuery: (
      query: { readonly sql: string },
      ...more: unknown[]
    ) => {
      execute: (values?: unknown) => Promise<unknown>;
      /** Only on MariaDB and MySQL. */
      iterator?: (values?: unknown) => unknown;
      joinsNotNullableMap?: unknown;
    };
  };
  transaction: (work: (tx: Drizzle) => Promise<unknown>, ...more: unknown[]) => Promise<unknown>;
}

/** Wraps the session and the `transaction()` of this one transaction. */
function routeDrizzle(tx: Drizzle, client: Drizzle, gate: QueryGate): unknown {
  const { session } = tx;
  // Without a pool, all transactions share the session of the client.
  if (session === client.session) return undefined;
  const prepare = session.prepareQuery.bind(session);
  session.prepareQuery = (query, ...more) => {
    const prepared = prepare(query, ...more);
    const execute = prepared.execute.bind(prepared);
    const likePrepared = (other: typeof prepared): typeof prepared =>
      Object.assign(other, { joinsNotNullableMap: prepared.joinsNotNullableMap });
    prepared.execute = (values) =>
      gate.query(
        query.sql,
        (sql) =>
          sql === query.sql
            ? execute(values)
            : likePrepared(prepare(withText(query, sql), ...more)).execute(values),
        () => likePrepared(client.session.prepareQuery(query, ...more)).execute(values),
      );
    if (prepared.iterator !== undefined) {
      prepared.iterator = (values) =>
        likePrepared(prepare(withText(query, gate.admit(query.sql)), ...more)).iterator?.(values);
    }
    return prepared;
  };
  const { nested } = gate;
  if (nested === undefined) return tx;
  tx.transaction = (work, ...more) =>
    nested(
      () => work(tx),
      () => client.transaction(work, ...more),
    );
  return tx;
}
