import { withText, type KnownClient, type QueryGate } from '../../contracts/database-client.js';

export const KYSELY: KnownClient = {
  name: 'Kysely',
  rawMethod: 'executeQuery',
  // Plugins may change the rows in any way.
  query: (tx: { withoutPlugins(): { executeQuery: (query: object) => Promise<unknown> } }, sql) =>
    tx
      .withoutPlugins()
      .executeQuery({ sql, parameters: [], query: { kind: 'RawNode' }, queryId: { queryId: 'fence' } }),
  readCommitted: { isolationLevel: 'read committed' },
  sendsGivenText: true,
  isMysql: (client: { getExecutor?: () => { adapter?: object } }) =>
    /Mysql/.test(client.getExecutor?.().adapter?.constructor.name ?? ''),
  route: routeKysely,
  privateMembers: {
    isMysql: 'getExecutor().adapter',
    route: ['executeQuery', 'stream', 'plugins', 'withPlugins', 'withoutPlugins'].map(
      (name) => `getExecutor().${name}`,
    ),
  },
};

interface KyselyExecutor extends Record<string, unknown> {
  executeQuery: (query: { readonly sql: string }, ...more: unknown[]) => Promise<unknown>;
  stream: (query: { readonly sql: string }, ...more: unknown[]) => unknown;
  readonly plugins: readonly unknown[];
  withoutPlugins(): KyselyExecutor;
  withPlugins(plugins: readonly unknown[]): KyselyExecutor;
}

interface Kysely {
  getExecutor(): KyselyExecutor;
  startTransaction?: () => unknown;
}

/** Wraps the executor of this one transaction. */
function routeKysely(tx: Kysely, client: Kysely, gate: QueryGate): unknown {
  const route = (executor: KyselyExecutor): KyselyExecutor => {
    const execute = executor.executeQuery.bind(executor);
    executor.executeQuery = (query, ...more) =>
      gate.query(
        query.sql,
        (sql) => execute(withText(query, sql), ...more),
        () =>
          client
            .getExecutor()
            .withoutPlugins()
            .withPlugins(executor.plugins)
            .executeQuery(query, ...more),
      );
    const stream = executor.stream.bind(executor);
    executor.stream = (query, ...more) => stream(withText(query, gate.admit(query.sql)), ...more);
    // `withSchema()` and plugins make copies of the executor.
    for (const name of ['withPlugin', 'withPlugins', 'withPluginAtFront', 'withoutPlugins']) {
      const copy = executor[name] as (...args: unknown[]) => KyselyExecutor;
      executor[name] = (...args: unknown[]) => route(copy.apply(executor, args));
    }
    return executor;
  };
  route(tx.getExecutor());
  // It begins and commits on the same connection, past the executor.
  const start = tx.startTransaction?.bind(tx);
  if (start !== undefined) {
    tx.startTransaction = () => {
      gate.admit('BEGIN');
      return start();
    };
  }
  return tx;
}
