/**
 * Sends the queries of a `$transaction([...])` that the library has turned into a savepoint. `lazy-query-reruns.ts` says when a query that
 * has already run must run again.
 *
 * Running a query again needs a trick, because a Prisma query caches its first result, even after a rollback. Prisma resends it only for a
 * transaction object of the kind `batch`. So the library passes a fake one ({@link Repeat}), and swaps in the real transaction before
 * Prisma or an extension uses it.
 */
import { handleRegistry, levelOf } from '../../transactions/handle-registry.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { QueryRuns, type QueryRun } from './lazy-query-reruns.js';
import type { Handle, LazyQuery, Request } from './private-members.js';

interface Repeat extends Handle {
  /**
   * Prisma expects this promise on each transaction object of the kind `batch`, and calls its `then` when an extension passes the query on.
   * Here it is already resolved. It has nothing to do with the library's locks.
   */
  readonly lock: Promise<void>;
  /** The real transaction or savepoint that this fake transaction stands for. Undefined if the query is to run outside a transaction. */
  readonly standsFor: Handle | undefined;
  readonly isJoined: boolean;
}

export class BatchedQueries {
  private readonly runs = new WeakMap<LazyQuery, QueryRuns>();
  /**
   * The transaction or savepoint in which each request under a lock has run, by the promise of the request's result. It is needed if the
   * same query is later put into a `$transaction([...])`.
   */
  private readonly levels = new WeakMap<PromiseLike<unknown>, Level>();
  /**
   * Detects whether Prisma has answered a query from its cached earlier result. A savepoint is added when the library starts a query in it,
   * and is removed when Prisma sends a request. If the savepoint is still here afterwards, the result came from the cache.
   */
  private readonly unused = new WeakSet<Handle>();

  /**
   * Creates the object that sends the queries of one Prisma client's `$transaction([...])` calls in a savepoint.
   *
   * @param joined - returns Prisma's object for the transaction in which the running code's queries must run, if there is one
   */
  constructor(private readonly joined: () => Handle | undefined) {}

  /**
   * Sees each request of Prisma before it is sent. To make Prisma run a query again, the library gives the query a fake transaction ({@link
   * Repeat}). This replaces the fake with the real transaction.
   */
  receive(request: Request): Request {
    const handle = request.transaction;
    if (handle === undefined) return request;
    this.unused.delete(handle);
    return isRepeat(handle)
      ? { ...request, transaction: handle.standsFor, isJoined: handle.isJoined }
      : request;
  }

  /**
   * Remembers in which transaction or savepoint a request runs, if that transaction has a lock. A later `$transaction([...])` with the same
   * query can then tell whether the result was rolled back. Returns `result`.
   */
  recordResult(handle: Handle | undefined, result: Promise<unknown>): Promise<unknown> {
    const level = levelIn(handle);
    if (level !== undefined) this.levels.set(result, level);
    return result;
  }

  async send(queries: readonly LazyQuery[], savepoint: Handle): Promise<unknown[]> {
    const level = handleRegistry.get(savepoint)?.savepoint ?? { isUndone: false };
    const results: unknown[] = [];
    for (const query of queries) {
      const runs = this.runs.get(query) ?? this.adopt(query, await this.firstRun(query, savepoint));
      results.push(await runs.inBatch(level, () => repeat(query, savepoint, false)));
    }
    return results;
  }

  /**
   * Starts a query that appears in a `$transaction([...])` for the first time, and finds out where it has run. If the query was awaited
   * before, Prisma makes no request, and returns the earlier result.
   */
  private async firstRun(query: LazyQuery, savepoint: Handle): Promise<QueryRun> {
    this.unused.add(savepoint);
    const result = Promise.resolve(sendIn(savepoint, query));
    await Promise.allSettled([result]);
    const wasAwaited = this.unused.has(savepoint);
    return { result, level: wasAwaited ? this.levels.get(result) : handleRegistry.get(savepoint)?.savepoint };
  }

  /**
   * Starts tracking the runs of a query that was in a `$transaction([...])`. It replaces the query's `then`, `catch` and `finally`, so that
   * a later `await` runs the query again if the batch was rolled back (`lazy-query-reruns.ts`).
   */
  private adopt(query: LazyQuery, first: QueryRun): QueryRuns {
    const runs = new QueryRuns(first);
    // An object without `requestTransaction` is not Prisma's own query, but a wrapper that the application has put around one. It is not
    // patched below, because its patched `then` would end up awaiting itself.
    if (query.requestTransaction === undefined) return runs;
    const runAlone = (): QueryRun => {
      const handle = this.joined();
      return { level: levelIn(handle), result: Promise.resolve(repeat(query, handle, true)) };
    };
    for (const name of ['then', 'catch', 'finally'] as 'then'[])
      Reflect.set(query, name, (...listeners: []) => runs.awaited(runAlone)[name](...listeners));
    this.runs.set(query, runs);
    return runs;
  }
}

export function sendIn(handle: Handle, query: LazyQuery): PromiseLike<unknown> {
  return query.requestTransaction?.(handle) ?? query;
}

function repeat(query: LazyQuery, standsFor: Handle | undefined, isJoined: boolean): PromiseLike<unknown> {
  const handle: Repeat = { kind: 'batch', lock: Promise.resolve(), standsFor, isJoined };
  return sendIn(handle, query);
}

function isRepeat(handle: Handle): handle is Repeat {
  return 'standsFor' in handle;
}

/**
 * Returns the library's record of the transaction or savepoint in which a query would run now. Undefined if the transaction has no lock.
 *
 * @param handle - Prisma's internal transaction object, from the query's request
 */
function levelIn(handle: Handle | undefined): Level | undefined {
  const target = handle && handleRegistry.get(handle);
  return target?.transaction.hasLocks === true ? levelOf(target) : undefined;
}
