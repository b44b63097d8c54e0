import { processGlobal } from '../../utils/process-global.js';
import { runAt } from '../../core/call-tree/frames.js';
import { addContext, type AmbientContext } from '../../core/context/ambient-contexts.js';

/**
 * Makes `outsideLocks()` work with lazy queries, for the whole process. Most ORMs send a query only when it is awaited. In `await
 * outsideLocks(() => prisma.user.findMany())`, the `await` happens back inside the locked call. Once this function has run, such a query is
 * sent outside the locks anyway.
 */
export function sendLazyQueriesOutside(): void {
  processGlobal('lazy-queries', () => addContext(LAZY_QUERIES));
}

/**
 * A hook for `await outsideLocks(() => prisma.user.findMany())`. Such a query is sent only when it is awaited, which happens back inside
 * the locked call. This hook makes it run outside the locks anyway. Otherwise it would be checked like a query of that call, and would go
 * to the primary instead of a replica.
 */
const LAZY_QUERIES: AmbientContext = {
  leave(work, from) {
    const result = work();
    if (from !== undefined && isLazyQuery(Object(result) as object)) sendOutside(result as LazyQuery);
    return result;
  },
};

type LazyQuery = Promise<unknown> & { execute?(...args: unknown[]): unknown };

/**
 * Makes a lazy query run outside all locks, wherever it is awaited. The query is changed in place, because a builder's further steps, such
 * as `.where()`, return the builder itself. The callbacks of `then()` still run in the caller's async context.
 */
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

/** Whether a value is a query of Prisma, Knex, Drizzle, MikroORM or Objection that is sent only when it is awaited. */
function isLazyQuery(value: object): boolean {
  const isBuilder = (): boolean =>
    ['toSQL', 'getSQL', 'getQuery', 'toKnexQuery'].some((name) => name in value);
  return 'then' in value && (Reflect.get(value, Symbol.toStringTag) === 'PrismaPromise' || isBuilder());
}
