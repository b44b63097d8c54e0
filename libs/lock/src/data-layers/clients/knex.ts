import { withText, type KnownClient, type QueryGate } from '../../contracts/database-client.js';

export const KNEX: KnownClient = {
  name: 'Knex',
  rawMethod: 'raw',
  // Its builder runs when it is awaited.
  query: async (tx: { raw: (sql: string) => PromiseLike<unknown> }, sql) => tx.raw(sql),
  readCommitted: { isolationLevel: 'read committed' },
  sendsGivenText: true,
  isMysql: (knex: { client?: { dialect?: string } }) => knex.client?.dialect === 'mysql',
  route: routeOuterKnex,
  privateMembers: {
    isMysql: 'client.dialect',
    route: [
      'client.query',
      'client.stream',
      'client.acquireConnection',
      'client.releaseConnection',
      'context.transaction',
    ],
  },
};

interface Knex {
  readonly client: {
    query: (connection: unknown, query: string | { readonly sql: string }) => Promise<unknown>;
    stream: (connection: unknown, query: { readonly sql: string }, ...more: unknown[]) => Promise<unknown>;
    acquireConnection(): Promise<unknown>;
    releaseConnection(connection: unknown): Promise<unknown>;
  };
  readonly context: {
    transaction: (work?: (inner: Knex) => unknown, ...more: unknown[]) => Promise<unknown>;
  };
  commit: (value: unknown) => Promise<unknown>;
  rollback: (value: unknown) => Promise<unknown>;
}

/**
 * The gate is asked before `commit()` and `rollback()` begin, and not only for their statement. If that statement were refused,
 * Knex would give the connection back to the pool with its transaction open.
 */
function routeOuterKnex(tx: Knex, knex: Knex, gate: QueryGate): Knex {
  for (const name of ['commit', 'rollback'] as const) {
    const end = tx[name];
    tx[name] = (value) => {
      const ending = gate.query(
        name,
        () => end(value),
        () => end(value),
      );
      // They never reject in Knex, so callers may not await them.
      ending.catch(() => undefined);
      return ending;
    };
  }
  return routeKnex(tx, knex, gate);
}

/** Wraps the client and the `transaction()` of this one transaction or savepoint. */
function routeKnex(tx: Knex, knex: Knex, gate: QueryGate): Knex {
  const { client, context } = tx;
  const send = client.query.bind(client);
  client.query = (connection, query) =>
    gate.query(
      typeof query === 'string' ? query : query.sql,
      (sql) => send(connection, typeof query === 'string' ? sql : withText(query, sql)),
      async () => {
        const other = await knex.client.acquireConnection();
        return knex.client.query(other, query).finally(() => knex.client.releaseConnection(other));
      },
    );
  const stream = client.stream.bind(client);
  client.stream = (connection, query, ...more) =>
    stream(connection, withText(query, gate.admit(query.sql)), ...more);
  const nest = context.transaction.bind(context);
  /** With a savepoint of Knex inside ours, because the work may call its `rollback()`. Ours is rolled back then, too. */
  const inSavepoint = async (
    work: (inner: Knex) => unknown,
    more: unknown[],
    isManual = false,
  ): Promise<unknown> => {
    let result: unknown;
    const inside = async (): Promise<unknown> => {
      const innerGate = isManual ? gate.forCaller() : gate;
      const savepoint = { isRolledBack: false };
      result = await nest(
        (inner) => {
          const { rollback } = inner;
          inner.rollback = (error) => {
            savepoint.isRolledBack = true;
            return rollback(error);
          };
          return work(routeKnex(inner, knex, innerGate));
        },
        ...more,
      );
      if (savepoint.isRolledBack) throw ROLLED_BACK;
      return result;
    };
    try {
      return await (gate.nested?.(inside, () => knex.context.transaction(work, ...more), isManual) ??
        inside());
    } catch (error) {
      if (error !== ROLLED_BACK) throw error;
      return result;
    }
  };
  context.transaction = (work, ...more) =>
    typeof work === 'function'
      ? inSavepoint(work, more)
      : new Promise((resolve, reject) => void inSavepoint(resolve, more, true).catch(reject));
  return tx;
}

const ROLLED_BACK = new Error('The savepoint of Knex was rolled back.');
