/**
 * Finds a rollback that a lock has caused, and that no error would show.
 *
 * Once a transaction of the application has a lock, queries on the injected client can join that transaction. Without the lock, those
 * queries would have had their own connection, so their code may catch an error and go on. But on PostgreSQL, the failed query has aborted
 * the transaction. The server turns the COMMIT into a rollback, and the ORM resolves. So such a commit rejects, if it has lost a write.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { currentFrame, holderAround } from '../../core/call-tree/frames.js';
import { errorText, hasCode } from '../../sql/database-errors.js';
import { queryFunctionsIfAllowed, mayCall, mayCallAny } from '../../sql/stored-function-lookup.js';
import { IN_FAILED_TRANSACTION } from '../../sql/postgres/postgres.js';
import { namesIn } from '../../sql/sql-text-analysis.js';
import { effectOf } from '../../sql/statement-effects.js';
import { rollbackExtentOf, databaseTextOf } from '../state/statement-failures.js';
import type { Transaction } from '../state/transaction.js';

/**
 * The most distinct SELECTs that are remembered per transaction because they call a function, which may have written. This limits the
 * memory of a transaction that only reads.
 */
const MAX_READS = 1_000;

/**
 * A memory limit, in characters per transaction. A SELECT that calls a function may have written, so its SQL is kept for a later check.
 * Beyond this limit, only the names in the SQL are kept ({@link namesIn}). Extracting the names costs about 30 microseconds per query, so
 * it isn't done from the start.
 */
const MAX_WHOLE_CHARS = 20_000;

interface Failure {
  readonly error: unknown;
  /**
   * Set if the failed query was sent on the injected client, and the library has moved it into the transaction. Undefined if the query was
   * sent through the transaction's own `tx` or manager.
   */
  readonly joined?: { readonly label: string; readonly statement: Statement };
}

/** Tracks the writes and failed queries of one transaction that the application has begun on PostgreSQL. */
export class JoinedFailures {
  /**
   * How many writes the transaction has sent. It shows whether a failed query, which makes PostgreSQL abort the transaction, has also
   * undone another write. Counting stops at two, because at most one of the writes is the failed query itself.
   */
  private writes = 0;
  /** The reads that call a function, and so may have written. Maps each read's text, or the names in it, to how often it was sent. */
  private readonly possiblyWritingReads = new Map<string, number>();
  private readChars = 0;
  /** The last failed query that may have aborted the transaction. */
  private failure: Failure | undefined;
  private readonly outerCall = holderAround(currentFrame());

  constructor(private readonly transaction: Transaction) {}

  /**
   * Whether the transaction may lose writes because of the library. On PostgreSQL, one failed query aborts the whole transaction. The
   * result is true if both of these hold:
   * - The failed query was sent on the injected client, and ran in this transaction only because the library moved it here.
   * - Another statement has written in the transaction.
   */
  get mayLoseWrites(): boolean {
    const joined = this.failure?.joined;
    if (joined === undefined) return false;
    const functions = this.transaction.link.source?.functions ?? [];
    const calls = (statement: Statement): boolean =>
      typeof statement === 'string' && mayCall(statement, functions);
    const writes = this.writes + this.countReads(calls);
    return writes > Number(isWrite(joined.statement) || calls(joined.statement));
  }

  private countReads(fits: (read: string) => boolean): number {
    return [...this.possiblyWritingReads].reduce((sum, [read, count]) => sum + (fits(read) ? count : 0), 0);
  }

  noteStatement(statement: Statement): void {
    if (this.writes > 1) return;
    if (isWrite(statement)) this.writes += 1;
    else if (
      typeof statement === 'string' &&
      mayCallAny(statement) &&
      this.possiblyWritingReads.size < MAX_READS
    ) {
      this.readChars += statement.length;
      const read = this.readChars > MAX_WHOLE_CHARS ? namesIn(statement, 'postgres') : statement;
      this.possiblyWritingReads.set(read, (this.possiblyWritingReads.get(read) ?? 0) + 1);
    }
  }

  /**
   * Sends a query, and records its error if it fails. The application has sent this query on its injected client, and the library has moved
   * it into the transaction. On PostgreSQL, its failure aborts that transaction. Call this only once the query may use the connection.
   */
  async watch<T>(statement: Statement, send: () => Promise<T>): Promise<T> {
    const { link, firstLabel = 'a locked call' } = this.transaction;
    const call = holderAround(currentFrame());
    const isCounted = typeof statement === 'string' && mayCallAny(statement) && !isWrite(statement);
    const hasDoubts = this.writes <= 1 && this.countReads(() => true) > Number(isCounted);
    // Load the list of stored functions that write. If the query below fails, the list shows whether an earlier SELECT has written
    // something that is now lost. It can't be loaded after the failure, because PostgreSQL runs no query in an aborted transaction.
    if (hasDoubts && link.source !== undefined)
      link.source.functions ??= await queryFunctionsIfAllowed('postgres', async (sql) => link.send?.(sql));
    try {
      return await send();
    } catch (error) {
      this.noteFailure(error, {
        statement,
        label: call && call !== this.outerCall ? call.label : firstLabel,
      });
      throw error;
    }
  }

  noteFailure(error: unknown, joined?: Failure['joined']): void {
    const last = this.failure?.error;
    // Ignores PostgreSQL's "current transaction is aborted", which only follows from an earlier failure. The message is searched too,
    // because the engine of Prisma 6 has the error code only there.
    const isRefusal =
      hasCode(error, IN_FAILED_TRANSACTION) || errorText(error).includes(`"${IN_FAILED_TRANSACTION}"`);
    // A client's own error, as for a wrong argument, aborts nothing. So it must not replace an earlier error of the server.
    const isHarmless =
      rollbackExtentOf(error, 'postgres') === 'unknown' && rollbackExtentOf(last, 'postgres') === 'level';
    if (error !== last && !isRefusal && !isHarmless) this.failure = { error, joined };
  }

  /**
   * Called when the application commits a transaction that PostgreSQL has aborted.
   *
   * @throws {LockConfigurationError} writes are lost, and the failed query is one that the library has moved into the transaction from the
   *   injected client.
   */
  refuseCommit(): void {
    const { failure, transaction } = this;
    if (failure?.joined === undefined || !this.mayLoseWrites) return;
    throw new LockConfigurationError(
      `Your transaction around ${failure.joined.label} was rolled back at its COMMIT, and none of its writes are ` +
        `stored. A query of an injected repository or client ran in the ${transaction.name}, failed, and its error was caught ` +
        `(${databaseTextOf(failure.error)}). PostgreSQL ends a transaction after any failed query. Wrap that query in a ` +
        "nested transaction. With TypeORM, begin it on your transaction's manager: await manager.transaction((nested) => " +
        'nested.insert(…)). Or move the lock out of your transaction, and take it first: see rule 5 in docs/rules.md.',
      { key: transaction.firstKey },
    );
  }
}

function isWrite(statement: Statement): boolean {
  return effectOf(statement, 'postgres') !== 'none';
}
