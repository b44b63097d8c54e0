/**
 * Sends the queries of a `$transaction([...])` that has become a savepoint, by the rules of `lazy-query-reruns.ts`.
 *
 * A query remembers its first result, also after a rollback. Prisma sends it again only for a handle of the kind `batch`. So a repeat
 * gets a {@link Repeat} as its handle, and the layer replaces that before Prisma or an extension reads it.
 */
import { handleRegistry, levelOf } from '../../transactions/handle-registry.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { QueryRuns, type QueryRun } from './lazy-query-reruns.js';
import type { Handle, LazyQuery, Request } from './private-members.js';

interface Repeat extends Handle {
  /** Prisma calls its `then` when an extension moves the query on. */
  readonly lock: Promise<void>;
  /** Undefined outside a transaction. */
  readonly standsFor: Handle | undefined;
  readonly isJoined: boolean;
}

export class BatchedQueries {
  private readonly runs = new WeakMap<LazyQuery, QueryRuns>();
  /** Where each request under a lock has run, by the promise of its result. Its query may come into a batch later. */
  private readonly levels = new WeakMap<PromiseLike<unknown>, Level>();
  /** The savepoints that have started a query, and have not got a request for it. */
  private readonly unused = new WeakSet<Handle>();

  /** @param joined - gives the handle of the transaction that the running code joins */
  constructor(private readonly joined: () => Handle | undefined) {}

  /** Takes each request, and returns it with its real handle. */
  receive(request: Request): Request {
    const handle = request.transaction;
    if (handle === undefined) return request;
    this.unused.delete(handle);
    return isRepeat(handle)
      ? { ...request, transaction: handle.standsFor, isJoined: handle.isJoined }
      : request;
  }

  /** Records the level in which a request runs, and returns `result`. */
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

  /** If the query was awaited before, Prisma returns its result without a request. */
  private async firstRun(query: LazyQuery, savepoint: Handle): Promise<QueryRun> {
    this.unused.add(savepoint);
    const result = Promise.resolve(sendIn(savepoint, query));
    await Promise.allSettled([result]);
    const wasAwaited = this.unused.has(savepoint);
    return { result, level: wasAwaited ? this.levels.get(result) : handleRegistry.get(savepoint)?.savepoint };
  }

  /** Makes later `await`s of the query follow the rules, too. */
  private adopt(query: LazyQuery, first: QueryRun): QueryRuns {
    const runs = new QueryRuns(first);
    // Without that method it is an application's wrapper, whose repeat would await itself.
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

/** The level of the running code in a transaction with locks. */
function levelIn(handle: Handle | undefined): Level | undefined {
  const target = handle && handleRegistry.get(handle);
  return target?.transaction.hasLocks === true ? levelOf(target) : undefined;
}
