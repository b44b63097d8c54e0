/**
 * Describes Prisma as a `KnownClient` for `clsTransactions()`. It makes a proxy of each `tx`, whose queries pass the transaction's
 * `QueryGate`, which decides when and whether they run.
 */
import { familyOf } from './private-members.js';
import type { Effects, Statement } from '../../contracts/data-layer.js';
import type { KnownClient, ParameterGate, Undoable } from '../../contracts/internal/database-client.js';
import { guardRollbacks } from './rollback-timeout-guard.js';
import { QueryRuns, type QueryRun } from './lazy-query-reruns.js';

export const PRISMA: KnownClient = {
  name: 'Prisma',
  rawMethod: '$queryRawUnsafe',
  query: async (tx: { $queryRawUnsafe: (sql: string) => Promise<unknown> }, sql) => tx.$queryRawUnsafe(sql),
  readCommitted: { isolationLevel: 'ReadCommitted' },
  waitOption: 'maxWait',
  sendsGivenText: false,
  routesCopy: true,
  // A transaction's queries must run one at a time, because Prisma sends parallel queries as one list. After a failed query, it resolves
  // the rest of the list without running them.
  needsOrder: true,
  familyOf,
  poolSize,
  route: routePrisma,
  guardRollbacks,
  privateMembers: ['_activeProvider', '_originalClient._executeRequest'],
};

/** Returns the size of the client's pool. It is known only with the adapter for `pg`, because no other shows the options of its pool. */
function poolSize(client: {
  _engineConfig?: { adapter?: { adapterName?: string; config?: { max?: number } } };
}): number | undefined {
  const { adapterName, config } = client._engineConfig?.adapter ?? {};
  return adapterName === '@prisma/adapter-pg' && config !== undefined
    ? (config.max ?? DEFAULT_POOL_SIZE)
    : undefined;
}

const DEFAULT_POOL_SIZE = 10;

type Members = Record<string | symbol, unknown>;
type Work = (tx: Members) => Promise<unknown>;

/**
 * Maps each Prisma query that the library has wrapped to a function that runs it as part of a `$transaction([...])`. The function gets the
 * `tx` and the savepoint to run in.
 */
const starts = new WeakMap<object, (on: Members, batch: Undoable) => Promise<unknown>>();

/**
 * Returns a proxy of a `tx` whose queries pass the `QueryGate`. Prisma's own objects stay unchanged. Prisma shows no SQL for an operation
 * on a model, so the gate is told which models the operation reads and writes.
 */
function routePrisma(tx: Members, client: Members, gate: ParameterGate<Members>): Members {
  /**
   * Wraps a Prisma query so that the library can delay or reject it at the moment when it is awaited. Until then, the query can still be
   * chained, as in `findUnique(…).author()`.
   */
  const lazy = (statement: Statement, operation: (on: Members) => unknown): unknown => {
    const own = operation(tx);
    if (!isOperation(own) || starts.has(own)) return own;
    const runs = new QueryRuns();
    let hasSentOwn = false;
    // Each run after the first builds a new query, because Prisma's query object would only return its first result again.
    const send = (): Promise<unknown> => {
      const query = hasSentOwn ? operation(tx) : own;
      hasSentOwn = true;
      return Promise.resolve(query);
    };
    const run = (): QueryRun => ({
      level: gate.level,
      result: gate.query(statement, send, (readOnly = client) => Promise.resolve(operation(readOnly))),
    });
    const wrapped = wrapMethods(own, (name, args) =>
      name === 'then' || name === 'catch' || name === 'finally'
        ? call(runs.awaited(run), name, args)
        : lazy(statement, (on) => call(operation(on), name, args)),
    );
    starts.set(wrapped, (on, batch) => runs.inBatch(batch, () => Promise.resolve(operation(on))));
    return wrapped;
  };
  const nest = ([given, ...more]: unknown[]): Promise<unknown> => {
    const strays = Array.isArray(given) ? given.filter((each) => !isOperation(each)) : [];
    // If the array contains anything but Prisma's queries, those elements go to Prisma, so that it throws its usual error.
    if (strays.length > 0) return call(tx, '$transaction', [strays]) as Promise<unknown>;
    // The array is copied, because the caller may change it before the savepoint has begun.
    const batch = Array.isArray(given) ? [...(given as object[])] : undefined;
    const work = (on: Members, level?: Undoable): Promise<unknown> =>
      batch === undefined ? (given as Work)(on) : inOrder(batch, on, level);
    const begin = (on: Members, inner: Work): Promise<unknown> =>
      call(on, '$transaction', [inner, ...more]) as Promise<unknown>;
    return gate.nested({
      tx,
      begin,
      work: (inner, innerGate: ParameterGate<Members>) =>
        work(routePrisma(inner, client, innerGate), innerGate.level),
      outside: () => begin(client, work),
    });
  };
  /**
   * Wraps a model, such as `tx.user`. The wrapper also serves as `this`, and wraps `$parent`, because model methods from `$extends` send
   * their queries through those two.
   */
  const routeModel = (name: string, model: Members): Members => {
    const methods = wrapMethods(model, (action, args, self) =>
      lazy(effectsOf(name, action), (on) =>
        call(on[name], action, args, on === tx ? (self ?? routedModel) : on[name]),
      ),
    );
    const parent = (): Members =>
      routePrisma(model['$parent'] as Members, (client[name] as Members)['$parent'] as Members, gate);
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

/**
 * Runs the queries of a `$transaction([...])` one after the other.
 *
 * @param level - the savepoint in which the queries run. Each query remembers it, to find out later whether its result was rolled back. If
 *   it is absent, the results are treated as rolled back only if one of the queries fails.
 */
async function inOrder(operations: readonly object[], on: Members, level?: Undoable): Promise<unknown> {
  const own = { isUndone: false };
  const results: unknown[] = [];
  try {
    for (const operation of operations)
      results.push(await (starts.get(operation)?.(on, level ?? own) ?? Promise.resolve(operation)));
  } catch (error) {
    own.isUndone = true;
    throw error;
  }
  return results;
}

export function isOperation(value: unknown): value is Members {
  return (value as Members | undefined)?.[Symbol.toStringTag] === 'PrismaPromise';
}

/**
 * Returns which tables a Prisma operation, such as `user.update`, reads and writes. The tables of a write are 'unknown', because a nested
 * write can reach related models. A write of a single row is also reported as a read, because on MariaDB and MySQL Prisma selects the row
 * too.
 */
export function effectsOf(model: string, action: string): Effects {
  if (/^(?:find|count|aggregate|groupBy)/.test(action)) return { reads: [model], writes: [] };
  return { reads: action.endsWith('Many') ? [] : [model], writes: 'unknown' };
}

/** Returns the SQL of a raw query, which may be given as a string, a template or a `Prisma.sql`. */
function rawSql(query: unknown): string {
  if (typeof query === 'string') return query;
  return Array.isArray(query)
    ? query.join(' ')
    : ((query as { readonly sql?: string } | undefined)?.sql ?? '');
}

function wrapMethods(
  target: Members,
  wrapper: (name: string, args: unknown[], self: unknown) => unknown,
): Members {
  const get = (_target: Members, name: string | symbol): unknown =>
    typeof name === 'string' && typeof target[name] === 'function' && name !== 'constructor'
      ? function (this: unknown, ...args: unknown[]) {
          return wrapper(name, args, this);
        }
      : target[name];
  return new Proxy(target, { get });
}

function call(target: unknown, name: string, args: readonly unknown[], self = target): unknown {
  return Reflect.apply((target as Members)[name] as () => unknown, self, args);
}
