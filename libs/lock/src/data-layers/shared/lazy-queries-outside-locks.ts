import { processGlobal } from '../../utils/process-global.js';
import { runAt } from '../../core/call-tree/frames.js';
import { addContext } from '../../core/context/ambient-contexts.js';
import { type AmbientContext } from '../../core/context/ambient-contexts.js';

/**
 * The queries of most ORMs are lazy: they are sent when they are awaited. In `await outsideLocks(() => prisma.user.findMany())`, that
 * happens inside the locked call again. Once this function has run, such a query is sent outside the locks, in the whole process.
 */
export function sendLazyQueriesOutside(): void {
  processGlobal('lazy-queries', () => addContext(LAZY_QUERIES));
}

/**
 * A lazy query that `outsideLocks()` returns is awaited inside the call again. There the guards would judge it, and it would miss its
 * replica.
 */
const LAZY_QUERIES: AmbientContext = {
  leave(work, from) {
    const result = work();
    if (from !== undefined && isLazyQuery(Object(result) as object)) sendOutside(result as LazyQuery);
    return result;
  },
};

type LazyQuery = Promise<unknown> & { execute?(...args: unknown[]): unknown };

/** Changes the query itself, because a builder returns itself from its further steps. Callbacks still run where they are given. */
function sendOutside(query: LazyQuery): void {
  const [then, execute] = [query.then.bind(query), query.execute?.bind(query)];
  const send = (): Promise<unknown> =>
    new Promise((resolve, reject) => void runAt(undefined, () => then(resolve, reject)));
  for (const name of ['then', 'catch', 'finally'] as const)
    Reflect.set(query, name, (...callbacks: unknown[]) =>
      (send() as Record<typeof name, (...given: unknown[]) => unknown>)[name](...callbacks),
    );
  if (execute !== undefined)
    Reflect.set(query, 'execute', (...args: unknown[]) => runAt(undefined, () => execute(...args)));
}

/** Of Prisma, Knex, Drizzle, MikroORM or Objection. */
function isLazyQuery(value: object): boolean {
  const isBuilder = (): boolean =>
    ['toSQL', 'getSQL', 'getQuery', 'toKnexQuery'].some((name) => name in value);
  return 'then' in value && (Reflect.get(value, Symbol.toStringTag) === 'PrismaPromise' || isBuilder());
}
