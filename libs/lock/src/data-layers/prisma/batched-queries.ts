/**
 * Sends the queries of a `$transaction([...])` that has become a savepoint, by the rules of `lazy-query-reruns.ts`.
 *
 * A query of Prisma remembers its first result, even after a rollback. Prisma sends it again only if it is given a transaction object of
 * the kind `batch`. So to repeat a query, the library gives it a fake one, a {@link Repeat}. The data layer replaces that with the real
 * transaction before Prisma or an extension reads it.
 */
import { handleRegistry, levelOf } from '../../transactions/handle-registry.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { QueryRuns, type QueryRun } from './lazy-query-reruns.js';
import type { Handle, LazyQuery, Request } from './private-members.js';

interface Repeat extends Handle {
  /**
   * A resolved promise in place of the one that Prisma's own batches have. Prisma calls its `then` when an extension passes the query on.
   */
  readonly lock: Promise<void>;
  /** The real transaction or savepoint in which the repeated query runs. Undefined if it runs outside a transaction. */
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
   * The savepoints in which a query was started, but for which Prisma has made no request yet. If none comes, Prisma has reused an earlier
   * result of the query.
   */
  private readonly unused = new WeakSet<Handle>();

  /** @param joined - returns Prisma's object for the transaction in which the running code's queries must run, if there is one */
  constructor(private readonly joined: () => Handle | undefined) {}

  /** Called with each request of Prisma. If the request has the fake transaction of a repeated query, returns it with the real one. */
  receive(request: Request): Request {
    const handle = request.transaction;
    if (handle === undefined) return request;
    this.unused.delete(handle);
    return isRepeat(handle)
      ? { ...request, transaction: handle.standsFor, isJoined: handle.isJoined }
      : request;
  }

  /** Records the transaction or savepoint in which a request runs, if that has a lock. Returns `result`. */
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
    // A query without `requestTransaction` is an application's wrapper. It is left unchanged, because repeating it would make it await
    // itself.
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
 * Returns the transaction or savepoint in which the running code's query on this `handle` runs. Undefined if the transaction has no lock.
 */
function levelIn(handle: Handle | undefined): Level | undefined {
  const target = handle && handleRegistry.get(handle);
  return target?.transaction.hasLocks === true ? levelOf(target) : undefined;
}
