import { withText, type ClientGate, type KnownClient } from '../../contracts/database-client.js';
import { wrapMethod } from '../../contracts/wrap-method.js';

export const KYSELY: KnownClient = {
  name: 'Kysely',
  rawMethod: 'executeQuery',
  // Plugins may change the rows in any way.
  query: (tx: { withoutPlugins(): { executeQuery: (query: object) => Promise<unknown> } }, sql) =>
    tx.withoutPlugins().executeQuery(rawQueryOf(sql)),
  readCommitted: { isolationLevel: 'read committed' },
  sendsGivenText: true,
  // By how it quotes a name, because a minifier renames the classes of its dialect.
  isMysql: (client: Compiler) =>
    client.withoutPlugins().selectFrom('a').selectAll().compile().sql.includes('`a`'),
  route: routeKysely,
  keepsLateBegin: true,
  privateMembers: ['adapter', 'executeQuery', 'stream', 'plugins', 'withPlugins', 'withoutPlugins'].map(
    (name) => `getExecutor().${name}`,
  ),
};

export function rawQueryOf(sql: string): object {
  return { sql, parameters: [], query: { kind: 'RawNode' }, queryId: { queryId: 'fence' } };
}

interface Compiler {
  withoutPlugins(): { selectFrom(table: string): { selectAll(): { compile(): { readonly sql: string } } } };
}

interface KyselyExecutor extends Record<string, unknown> {
  executeQuery: (query: { readonly sql: string }, ...more: unknown[]) => Promise<unknown>;
  stream: (query: { readonly sql: string }, ...more: unknown[]) => AsyncIterable<unknown>;
  readonly plugins: readonly unknown[];
  withoutPlugins(): KyselyExecutor;
  withPlugins(plugins: readonly unknown[]): KyselyExecutor;
}

interface Command {
  execute(): Promise<unknown>;
}

/** The methods that only a transaction of `startTransaction()` has. Each takes the name of a savepoint, or nothing. */
export const COMMANDS = {
  commit: 'commit',
  rollback: 'rollback',
  savepoint: 'SAVEPOINT',
  rollbackToSavepoint: 'ROLLBACK TO SAVEPOINT',
  releaseSavepoint: 'RELEASE SAVEPOINT',
} as const;

/** The methods that copy a transaction. A copy of one of `startTransaction()` has a new executor. */
export const COPIES = [
  'withPlugin',
  'withoutPlugins',
  'withSchema',
  'withTables',
  '$extendTables',
  '$pickTables',
  '$omitTables',
] as const;

/** Query builders copy the executor for a plugin of their own. */
export const EXECUTOR_COPIES = ['withPlugin', 'withPlugins', 'withPluginAtFront', 'withoutPlugins'];

export interface Kysely
  extends
    Partial<Record<keyof typeof COMMANDS, (name?: string) => Command>>,
    Partial<Record<(typeof COPIES)[number], (...args: unknown[]) => Kysely>> {
  getExecutor(): KyselyExecutor;
}

const routedExecutors = new WeakSet<KyselyExecutor>();

/** Wraps this one transaction, and each copy that it makes. */
export function routeKysely(tx: Kysely, client: Kysely, gate: ClientGate<Kysely>): Kysely {
  routeExecutor(tx.getExecutor(), client, gate);
  for (const name of COPIES)
    wrapMethod(tx, name, (copy, args) => routeKysely(copy(...args) as Kysely, client, gate));
  // These send their statements past the executor.
  for (const [name, statement] of Object.entries(COMMANDS) as [keyof typeof COMMANDS, string][]) {
    const native = tx[name]?.bind(tx);
    if (native === undefined) continue;
    tx[name] = (savepoint) => {
      const send = (): Promise<unknown> => native(savepoint).execute();
      const routed = (next: unknown): unknown =>
        next && routeKysely(next as Kysely, client, gate.ofNewHandle());
      return { execute: () => gate.query(statement, send, send).then(routed) };
    };
  }
  // It would begin and commit on the same connection.
  wrapMethod(tx, 'startTransaction', (start) => (gate.refuseIfEnding('BEGIN'), start()));
  return tx;
}

function routeExecutor(executor: KyselyExecutor, client: Kysely, gate: ClientGate<Kysely>): KyselyExecutor {
  if (routedExecutors.has(executor)) return executor;
  routedExecutors.add(executor);
  const execute = executor.executeQuery.bind(executor);
  executor.executeQuery = (query, ...more) =>
    gate.query(
      query.sql,
      (sql) => execute(withText(query, sql), ...more),
      (readOnly = client) =>
        readOnly
          .getExecutor()
          .withoutPlugins()
          .withPlugins(executor.plugins)
          .executeQuery(query, ...more),
    );
  const stream = executor.stream.bind(executor);
  executor.stream = async function* (query, ...more) {
    yield* stream(withText(query, await gate.admit(query.sql)), ...more);
  };
  for (const name of EXECUTOR_COPIES)
    wrapMethod(executor, name, (copy, args) => routeExecutor(copy(...args) as KyselyExecutor, client, gate));
  return executor;
}
