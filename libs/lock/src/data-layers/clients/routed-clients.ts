/** Sends the queries of each client's transaction through the tree. All private members of these clients are used here. */
import { currentFrame, runAt } from '../../core/tree/frames.js';
import type { ClientName } from './clients.js';

/** What decides on the queries of one transaction. */
export interface Router {
  /** `inside` sends a text for the query in the transaction, which Prisma ignores. `outside` sends the query on the client itself. */
  query(
    sql: string,
    inside: (sql: string) => Promise<unknown>,
    outside: () => Promise<unknown>,
  ): Promise<unknown>;
  /** Returns the text to send for a statement that waits for no turn, such as a stream. Throws if it is refused. */
  admit(sql: string): string;
  /** Runs a nested transaction: `inside` a savepoint, or `outside` after the commit. Without this, the client runs it. */
  readonly nest?: (
    inside: () => Promise<unknown>,
    outside: () => Promise<unknown>,
    isManual?: boolean,
  ) => Promise<unknown>;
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

/** Per operation of Prisma: runs it on another `tx` instead, unless it has run. */
const starts = new WeakMap<object, Work<Members>>();

/** Prisma shows no SQL, so a text that tells reads from writes stands for each operation. */
function routePrisma(tx: Members, client: Members, router: Router): Members {
  /** An operation runs when it is awaited. Until then, calls such as `.author()` can refine it. */
  const lazy = (sql: string, operation: (on: Members) => unknown): unknown => {
    const own = operation(tx) as Members | undefined;
    if (own?.[Symbol.toStringTag] !== 'PrismaPromise' || starts.has(own)) return own;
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
  /** The methods of `$extends` send their queries through `this`, or through its `$parent`. */
  const routeModel = (name: string, model: Members): Members => {
    const methods = wrapMethods(model, (action, args) =>
      lazy(modelSql(name, action), (on) => call(on[name], action, args, on === tx ? routedModel : on[name])),
    );
    const parent = (): Members =>
      routePrisma(model['$parent'] as Members, (client[name] as Members)['$parent'] as Members, router);
    const routedModel: Members = new Proxy(methods, {
      get: (_methods, key) => (key === '$parent' ? parent() : methods[key]),
    });
    return routedModel;
  };
  const routed: Members = new Proxy(tx, {
    get(_tx, name): unknown {
      const member = tx[name];
      if (typeof name !== 'string' || member === undefined || member === null) return member;
      if (name === '$transaction') return (...args: unknown[]) => nest(args);
      if (/^\$(?:query|execute)Raw/.test(name))
        return (...args: unknown[]) => lazy(rawSql(args[0]), (on) => call(on, name, args));
      if (typeof (member as Members)['findMany'] !== 'function') return member;
      return routeModel(name, member as Members);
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

function call(target: unknown, name: string, args: readonly unknown[], self = target): unknown {
  return Reflect.apply((target as Members)[name] as () => unknown, self, args);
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
  startTransaction?: () => unknown;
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
    executor.stream = (query, ...more) => stream(withText(query, router.admit(query.sql)), ...more);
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
      router.admit('BEGIN');
      return start();
    };
  }
  return tx;
}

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
  commit: Work<unknown>;
  rollback: Work<unknown>;
}

/** Asks before `commit()` and `rollback()` begin. If their statement fails, Knex frees the connection in the open transaction. */
function routeOuterKnex(tx: Knex, knex: Knex, router: Router): Knex {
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
    stream(connection, withText(query, router.admit(query.sql)), ...more);
  const nest = context.transaction.bind(context);
  /** With a savepoint of Knex inside ours, because the work may call its `rollback()`. Ours is rolled back then, too. */
  const inSavepoint = async (
    work: (inner: Knex) => unknown,
    more: unknown[],
    isManual = false,
  ): Promise<unknown> => {
    let result: unknown;
    const inside = async (): Promise<unknown> => {
      const innerRouter = isManual ? atCurrentFrame(router) : router;
      const savepoint = { isRolledBack: false };
      result = await nest(
        (inner) => {
          const { rollback } = inner;
          inner.rollback = (error) => {
            savepoint.isRolledBack = true;
            return rollback(error);
          };
          return work(routeKnex(inner, knex, innerRouter));
        },
        ...more,
      );
      if (savepoint.isRolledBack) throw ROLLED_BACK;
      return result;
    };
    try {
      return await (router.nest?.(inside, () => knex.context.transaction(work, ...more), isManual) ??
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

/** For a savepoint without a callback, whose queries come from code outside of it. */
function atCurrentFrame(router: Router): Router {
  const frame = currentFrame();
  const { nest } = router;
  return {
    query: (...request) => runAt(frame, () => router.query(...request)),
    admit: (sql) => router.admit(sql),
    nest: nest && ((...request) => runAt(frame, () => nest(...request))),
  };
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
        likePrepared(prepare(withText(query, router.admit(query.sql)), ...more)).iterator?.(values);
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
