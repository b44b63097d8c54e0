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

/** The most distinct reads that are remembered. This limits the memory of a transaction that only reads. */
const MAX_READS = 1_000;

/**
 * The first reads are remembered with their whole text, up to this many characters in all. Only later reads are shortened with
 * {@link namesIn}, because that costs about 30 microseconds per read.
 */
const MAX_WHOLE_CHARS = 20_000;

interface Failure {
  readonly error: unknown;
  /** Set if the query has joined from the injected client. Undefined if it was sent through the transaction's own handle. */
  readonly joined?: { readonly label: string; readonly statement: Statement };
}

/** Tracks the writes and failed queries of one transaction that the application has begun on PostgreSQL. */
export class JoinedFailures {
  /** The number of writes that were sent. Counting stops at two: one write may be the failed query, and a second proves a lost write. */
  private writes = 0;
  /** The reads that call a function, and so may have written. Maps each read's text, or the names in it, to how often it was sent. */
  private readonly possiblyWritingReads = new Map<string, number>();
  private readChars = 0;
  /** The last failed query that may have aborted the transaction. */
  private failure: Failure | undefined;
  private readonly outerCall = holderAround(currentFrame());

  constructor(private readonly transaction: Transaction) {}

  /** Whether a joined query is to blame for lost writes, if PostgreSQL has aborted the transaction. */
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

  /** Sends a query that has joined from the injected client, and records its failure. The caller already has the connection. */
  async watch<T>(statement: Statement, send: () => Promise<T>): Promise<T> {
    const { link, firstLabel = 'a locked call' } = this.transaction;
    const call = holderAround(currentFrame());
    const isCounted = typeof statement === 'string' && mayCallAny(statement) && !isWrite(statement);
    const hasDoubts = this.writes <= 1 && this.countReads(() => true) > Number(isCounted);
    // The list of writing functions is queried before the query is sent, because an aborted transaction can't run a query any more.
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
    // "Current transaction is aborted" only follows from an earlier failure. The engine of Prisma 6 has that code only in its message.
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
   * @throws {LockConfigurationError} a joined query is to blame, and writes are lost.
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
