/** Sends the queries of each client's transaction through the tree. All private members of these clients are used here. */
import type { ClientName } from './clients.js';

/** What decides on the queries of one transaction. */
export interface Router {
  /** `inside` sends a text for the query in the transaction, which Prisma ignores. `outside` sends the query on the client itself. */
  query(
    sql: string,
    inside: (sql: string) => Promise<unknown>,
    outside: () => Promise<unknown>,
  ): Promise<unknown>;
  /** Returns the text to send for a stream, which waits for no turn. */
  stream(sql: string): string;
  /** Runs a nested transaction: `inside` a savepoint, or `outside` after the commit. Without this, the client runs it. */
  readonly nest?: (inside: () => Promise<unknown>, outside: () => Promise<unknown>) => Promise<unknown>;
}

/** Returns the `tx` for the application. */
type Route = (tx: never, client: never, router: Router) => unknown;

export const ROUTES: Readonly<Record<ClientName, Route>> = {
  Prisma: routePrisma,
  Kysely: routeKysely,
  Knex: routeOuterKnex,
  Drizzle: routeDrizzle,
};

type Work<Tx> = (tx: Tx) => Promise<unknown>;
type Members = Record<string | symbol, unknown>;

/** Prisma shows no SQL, so a text that tells reads from writes stands for each operation. */
function routePrisma(tx: Members, client: Members, router: Router): Members {
  /** Per operation: runs it on another `tx` instead, unless it has run. */
  const starts = new WeakMap<object, Work<Members>>();
  /** An operation runs when it is awaited. Until then, calls such as `.author()` can refine it. */
  const lazy = (sql: string, operation: (on: Members) => unknown): unknown => {
    const own = operation(tx) as Members | undefined;
    if (own?.[Symbol.toStringTag] !== 'PrismaPromise') return own;
    let running: Promise<unknown> | undefined;
    const run = (): Promise<unknown> =>
      (running ??= router.query(
        sql,
        () => Promise.resolve(own),
        () => Promise.resolve(operation(client)),
      ));
    const wrapped = wrapMethods(own, (name, args) =>
      name === 'then' || name === 'catch' || name === 'finally'
        ? call(run(), name, args)
        : lazy(sql, (on) => call(operation(on), name, args)),
    );
    starts.set(wrapped, (on) => (running ??= Promise.resolve(operation(on))));
    return wrapped;
  };
  const inOrder = async (operations: readonly object[], on: Members): Promise<unknown> => {
    const results: unknown[] = [];
    for (const operation of operations)
      results.push(await (starts.get(operation)?.(on) ?? Promise.resolve(operation)));
    return results;
  };
  const nest = ([given, ...more]: unknown[]): Promise<unknown> => {
    const work: Work<Members> = Array.isArray(given)
      ? (on) => inOrder(given as object[], on)
      : (given as Work<Members>);
    const natively = (on: Members, inner: Work<Members>): Promise<unknown> =>
      call(on, '$transaction', [inner, ...more]) as Promise<unknown>;
    return (
      router.nest?.(
        () => work(routed),
        () => natively(client, work),
      ) ?? natively(tx, (nested) => work(routePrisma(nested, client, router)))
    );
  };
  const routed: Members = new Proxy(tx, {
    get(_tx, name): unknown {
      const member = tx[name];
      if (typeof name !== 'string' || member === undefined || member === null) return member;
      if (name === '$transaction') return (...args: unknown[]) => nest(args);
      if (/^\$(?:query|execute)Raw/.test(name))
        return (...args: unknown[]) => lazy(rawSql(args[0]), (on) => call(on, name, args));
      if (typeof (member as Members)['findMany'] !== 'function') return member;
      return wrapMethods(member as Members, (action, args) =>
        lazy(modelSql(name, action), (on) => call(on[name], action, args)),
      );
    },
  });
  return routed;
}

/** On MariaDB and MySQL, the write of a single row reads it, too. */
function modelSql(model: string, action: string): string {
  if (/^(?:find|count|aggregate|groupBy)/.test(action)) return `SELECT * FROM ${model}`;
  return action.endsWith('Many') ? 'UPDATE' : `SELECT * FROM ${model}; UPDATE`;
}

/** The text of a string, a template or `Prisma.sql`. */
function rawSql(query: unknown): string {
  if (typeof query === 'string') return query;
  return Array.isArray(query)
    ? query.join(' ')
    : ((query as { readonly sql?: string } | undefined)?.sql ?? '');
}

function wrapMethods(target: Members, wrapper: (name: string, args: unknown[]) => unknown): Members {
  const get = (_target: Members, name: string | symbol): unknown =>
    typeof name === 'string' && typeof target[name] === 'function' && name !== 'constructor'
      ? (...args: unknown[]) => wrapper(name, args)
      : target[name];
  return new Proxy(target, { get });
}

function call(target: unknown, name: string, args: readonly unknown[]): unknown {
  return Reflect.apply((target as Members)[name] as () => unknown, target, args);
}

function withText<Query extends { readonly sql: string }>(query: Query, sql: string): Query {
  return sql === query.sql ? query : { ...query, sql };
}

interface KyselyExecutor extends Members {
  executeQuery: (query: { readonly sql: string }, ...more: unknown[]) => Promise<unknown>;
  stream: (query: { readonly sql: string }, ...more: unknown[]) => unknown;
  readonly plugins: readonly unknown[];
  withoutPlugins(): KyselyExecutor;
  withPlugins(plugins: readonly unknown[]): KyselyExecutor;
}

interface Kysely {
  getExecutor(): KyselyExecutor;
}

function routeKysely(tx: Kysely, client: Kysely, router: Router): unknown {
  const route = (executor: KyselyExecutor): KyselyExecutor => {
    const execute = executor.executeQuery.bind(executor);
    executor.executeQuery = (query, ...more) =>
      router.query(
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
    executor.stream = (query, ...more) => stream(withText(query, router.stream(query.sql)), ...more);
    // `withSchema()` and plugins make copies of the executor.
    for (const name of ['withPlugin', 'withPlugins', 'withPluginAtFront', 'withoutPlugins']) {
      const copy = executor[name] as (...args: unknown[]) => KyselyExecutor;
      executor[name] = (...args: unknown[]) => route(copy.apply(executor, args));
    }
    return executor;
  };
  route(tx.getExecutor());
  return tx;
}

interface Knex {
  readonly client: {
    query: (connection: unknown, query: string | { readonly sql: string }) => Promise<unknown>;
    stream: (connection: unknown, query: { readonly sql: string }, ...more: unknown[]) => Promise<unknown>;
    acquireConnection(): Promise<unknown>;
    releaseConnection(connection: unknown): Promise<unknown>;
  };
  readonly context: { transaction: (work?: Work<Knex>, ...more: unknown[]) => Promise<unknown> };
}

/** Asks before `commit()` and `rollback()` begin. If their statement fails, Knex frees the connection in the open transaction. */
function routeOuterKnex(
  tx: Knex & Record<'commit' | 'rollback', Work<unknown>>,
  knex: Knex,
  router: Router,
): Knex {
  for (const name of ['commit', 'rollback'] as const) {
    const end = tx[name];
    tx[name] = (value) => {
      const ending = router.query(
        name,
        () => end(value),
        () => end(value),
      );
      // They never reject in Knex, so callers may not await them.
      ending.catch(() => undefined);
      return ending;
    };
  }
  return routeKnex(tx, knex, router);
}

function routeKnex(tx: Knex, knex: Knex, router: Router): Knex {
  const { client, context } = tx;
  const send = client.query.bind(client);
  client.query = (connection, query) =>
    router.query(
      typeof query === 'string' ? query : query.sql,
      (sql) => send(connection, typeof query === 'string' ? sql : withText(query, sql)),
      async () => {
        const other = await knex.client.acquireConnection();
        return knex.client.query(other, query).finally(() => knex.client.releaseConnection(other));
      },
    );
  const stream = client.stream.bind(client);
  client.stream = (connection, query, ...more) =>
    stream(connection, withText(query, router.stream(query.sql)), ...more);
  const nest = context.transaction.bind(context);
  context.transaction = (work, ...more) => {
    if (typeof work !== 'function')
      return nest(work, ...more).then((inner) => routeKnex(inner as Knex, knex, router));
    // With a savepoint of Knex inside ours, because the work may call its `rollback()`.
    const natively = (): Promise<unknown> => nest((inner) => work(routeKnex(inner, knex, router)), ...more);
    return router.nest?.(natively, () => knex.context.transaction(work, ...more)) ?? natively();
  };
  return tx;
}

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
  transaction: (work: Work<Drizzle>, ...more: unknown[]) => Promise<unknown>;
}

function routeDrizzle(tx: Drizzle, client: Drizzle, router: Router): unknown {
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
      router.query(
        query.sql,
        (sql) =>
          sql === query.sql
            ? execute(values)
            : likePrepared(prepare(withText(query, sql), ...more)).execute(values),
        () => likePrepared(client.session.prepareQuery(query, ...more)).execute(values),
      );
    if (prepared.iterator !== undefined) {
      prepared.iterator = (values) =>
        likePrepared(prepare(withText(query, router.stream(query.sql)), ...more)).iterator?.(values);
    }
    return prepared;
  };
  const { nest } = router;
  if (nest === undefined) return tx;
  tx.transaction = (work, ...more) =>
    nest(
      () => work(tx),
      () => client.transaction(work, ...more),
    );
  return tx;
}
