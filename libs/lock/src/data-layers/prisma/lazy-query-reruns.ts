/**
 * Decides whether a Prisma query object runs again when the application uses it a second time. The application can `await` the query, or
 * put it into a **batch**: a `$transaction([...])`. Plain Prisma runs the query once for all `await`s, and once more for each batch.
 *
 * Under a lock, the library turns a batch into a savepoint. What the next use does then depends on the query's last run:
 *
 * | the last run                                 | the next `await` | the next batch   |
 * | -------------------------------------------- | ---------------- | ---------------- |
 * | was only awaited                             | gets that result | gets that result |
 * | was only awaited, and then rolled back       | gets that result | runs it again    |
 * | was used by a batch                          | gets that result | runs it again    |
 * | was used by a batch, and then rolled back    | runs it again    | runs it again    |
 * | has failed in a batch                        | gets that error  | runs it again    |
 *
 * The last row is for code that awaits the queries of a failed batch to find the bad one. If that query ran and failed again, PostgreSQL
 * would abort the transaction of the locked call.
 */
import type { Undoable } from '../../contracts/internal/database-client.js';

export interface QueryRun {
  readonly result: Promise<unknown>;
  /** The transaction or savepoint in which the query has run. Undefined if the library knows of none. */
  readonly level: Undoable | undefined;
}

/**
 * Remembers the last run of one Prisma query, and decides whether an `await` or a `$transaction([...])` can reuse that result or must run
 * the query again.
 */
export class QueryRuns {
  /** The savepoint of the latest `$transaction([...])` that has used this query's current result. Undefined if none has used it. */
  private batch: Undoable | undefined;

  private failed: QueryRun | undefined;

  constructor(private last?: QueryRun) {}

  awaited(run: () => QueryRun): Promise<unknown> {
    const mayRepeat = this.batch !== undefined && this.last !== this.failed;
    if (this.last === undefined || (mayRepeat && this.last.level?.isUndone === true)) {
      this.last = run();
      this.batch = undefined;
    }
    return this.last.result;
  }

  inBatch(batch: Undoable, send: () => PromiseLike<unknown>): Promise<unknown> {
    if (this.last === undefined || this.last.level?.isUndone === true || this.batch?.isUndone === false)
      this.last = { result: Promise.resolve(send()), level: batch };
    const { last } = this;
    this.batch = batch;
    last.result.catch(() => (this.failed = last));
    return last.result;
  }
}
