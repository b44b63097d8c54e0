/**
 * Describes Kysely as a `KnownClient`, and wraps each `tx` so that its queries pass the transaction's `QueryGate`, which decides when and
 * whether they run. Both `clsTransactions()` and the data layer for MikroORM 7 use this.
 */
import { withText, type ClientGate, type KnownClient } from '../../contracts/internal/database-client.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';

export const KYSELY: KnownClient = {
  name: 'Kysely',
  rawMethod: 'executeQuery',
  // The library's own statements bypass the application's plugins, which may change the returned rows in any way.
  query: (tx: { withoutPlugins(): { executeQuery: (query: object) => Promise<unknown> } }, sql) =>
    tx.withoutPlugins().executeQuery(rawQueryOf(sql)),
  readCommitted: { isolationLevel: 'read committed' },
  sendsGivenText: true,
  familyOf: (client: Kysely) => familyOf(client.getExecutor()),
  route: routeKysely,
  keepsLateBegin: true,
  privateMembers: ['adapter', 'executeQuery', 'stream', 'plugins', 'withPlugins', 'withoutPlugins'].map(
    (name) => `getExecutor().${name}`,
  ),
};

export function rawQueryOf(sql: string): object {
  return { sql, parameters: [], query: { kind: 'RawNode' }, queryId: { queryId: 'fence' } };
}

/**
 * Tells the kind of database from two features of Kysely's adapter. PostgreSQL has both, and MySQL has neither. Each of the other dialects
 * has exactly one, and gives undefined.
 */
export function familyOf({ adapter }: Executor): SqlFamily | undefined {
  if (adapter.supportsReturning !== adapter.supportsTransactionalDdl) return undefined;
  return adapter.supportsReturning === true ? 'postgres' : 'mysql';
}

interface Query {
  readonly sql: string;
}

export interface Executor {
  readonly adapter: { readonly supportsReturning?: boolean; readonly supportsTransactionalDdl?: boolean };
  readonly plugins: readonly unknown[];
  executeQuery(query: Query, ...more: unknown[]): Promise<unknown>;
  withoutPlugins(): Executor;
  withPlugins(plugins: readonly unknown[]): Executor;
}

/** The methods that only a transaction of `startTransaction()` has. Each takes the name of a savepoint, or nothing. */
const COMMANDS = {
  commit: 'commit',
  rollback: 'rollback',
  savepoint: 'SAVEPOINT',
  rollbackToSavepoint: 'ROLLBACK TO SAVEPOINT',
  releaseSavepoint: 'RELEASE SAVEPOINT',
} as const;

/** The methods that return a copy of a transaction. If the transaction comes from `startTransaction()`, the copy has a new executor. */
const COPIES = [
  'withPlugin',
  'withoutPlugins',
  'withSchema',
  'withTables',
  '$extendTables',
  '$pickTables',
  '$omitTables',
] as const;

/** The methods that return a copy of an executor. A query builder calls them when it gets a plugin of its own. */
const EXECUTOR_COPIES = ['withPlugin', 'withPlugins', 'withPluginAtFront', 'withoutPlugins'];

type Command = (name?: string) => { execute(): Promise<unknown> };

export interface Kysely extends Record<keyof typeof COMMANDS, Command> {
  readonly isTransaction: boolean;
  getExecutor(): Executor;
  transaction(): object;
  /** Begins a transaction without a callback. Kysely has this method since version 0.28. */
  startTransaction?(): object;
}

/** Callbacks that intercept everything that one transaction sends. */
export interface QueryInterceptor {
  readonly purpose: 'watch' | 'gate';
  query(send: (query: object) => Promise<unknown>, query: Query, by: Executor, more: unknown[]): unknown;
  /** Is called before a streamed query starts, with the query's SQL. Returns the SQL that is really sent. */
  admit(sql: string): string | Promise<string>;
  /** Intercepts a commit, a rollback or a savepoint statement ({@link COMMANDS}). Kysely sends these without its executor. */
  command(statement: string, send: () => Promise<Kysely | undefined>): Promise<unknown>;
  /** Is called if code calls `startTransaction()` on an open transaction, which would send a second BEGIN. It may throw to prevent that. */
  beforeBegin?(): void;
}

/** Makes one transaction, and each copy that it makes, send its statements through the interceptor. */
export function interceptKysely(tx: Kysely, interceptor: QueryInterceptor): Kysely {
  interceptExecutor(tx.getExecutor(), interceptor);
  for (const name of COPIES)
    wrapMethod(tx, name, (copy, args) => interceptKysely(copy(...args) as Kysely, interceptor));
  for (const [name, words] of Object.entries(COMMANDS)) {
    wrapMethod(tx, name, (command, [savepoint]: [string?]) => {
      const send = (): Promise<never> => (command(savepoint) as { execute(): Promise<never> }).execute();
      return {
        execute: () => interceptor.command(savepoint === undefined ? words : `${words} ${savepoint}`, send),
      };
    });
  }
  wrapMethod(tx, 'startTransaction', (start) => (interceptor.beforeBegin?.(), start()));
  return tx;
}

function interceptExecutor(executor: Executor, interceptor: QueryInterceptor): Executor {
  // Each executor is patched only once, because a copy of a transaction may share the executor of the original.
  if (!isFirstPatch(executor, interceptor.purpose)) return executor;
  wrapMethod(executor, 'executeQuery', (send, [query, ...more]: [Query]) =>
    interceptor.query((given) => send(given, ...more) as Promise<unknown>, query, executor, more),
  );
  wrapMethod(executor, 'stream', async function* (stream, [query, ...more]: [Query]) {
    yield* stream(withText(query, await interceptor.admit(query.sql)), ...more) as AsyncIterable<unknown>;
  });
  for (const name of EXECUTOR_COPIES)
    wrapMethod(executor, name, (copy, args) => interceptExecutor(copy(...args) as Executor, interceptor));
  return executor;
}

export function routeKysely(tx: Kysely, client: Kysely, gate: ClientGate<Kysely>): Kysely {
  const routed = (next?: Kysely): unknown => next && routeKysely(next, client, gate.ofNewHandle());
  return interceptKysely(tx, {
    purpose: 'gate',
    query(send, query, { plugins }, more) {
      const outside = (readOnly = client): Promise<unknown> =>
        readOnly
          .getExecutor()
          .withoutPlugins()
          .withPlugins(plugins)
          .executeQuery(query, ...more);
      return gate.query(query.sql, (sql) => send(withText(query, sql)), outside);
    },
    admit: (sql) => gate.admit(sql),
    command: (statement, send) => gate.query(statement, send, send).then(routed),
    beforeBegin: () => gate.refuseIfEnding('BEGIN'),
  });
}
