/**
 * Tells of a rollback that a lock has caused, and that no error shows.
 *
 * Once the application's transaction has a lock, queries on the injected client can join it. Without the lock they would have had
 * their own connection, so their code may catch an error and go on. PostgreSQL then answers the COMMIT with a rollback, and the
 * ORM resolves. That outcome stays, because a repeated webhook may rely on the rollback. So this file logs an error.
 */
import { Logger } from '@nestjs/common';
import type { Statement } from '../contracts/data-layer.js';
import { logError } from '../contracts/log-failure.js';
import { currentFrame, holderAround } from '../core/tree/frames.js';
import { SETTINGS } from '../sql/connection-settings.js';
import { errorText, hasCode } from '../sql/failures.js';
import { IN_FAILED_TRANSACTION } from '../sql/postgres/postgres.js';
import { isRead, isSavepointStatement, statementsOf } from '../sql/statements.js';
import { onlyReads } from './effects.js';
import { damageOf, databaseTextOf } from './failures.js';
import type { Transaction } from './transaction.js';

interface Failure {
  readonly error: unknown;
  /** Undefined for a query of the transaction's own handle. */
  readonly joined?: { readonly label: string; readonly isWrite: boolean };
}

/** Of one application's transaction on PostgreSQL. Its member names are frozen: see `shared-by-copies.ts`. */
export class JoinedFailures {
  /** The writes that were sent, up to two, because the failed query may be one of them. */
  private writes = 0;
  /** The last one that may have aborted the transaction. */
  private failure: Failure | undefined;
  private readonly outerCall = holderAround(currentFrame());

  constructor(private readonly transaction: Transaction) {}

  /** Whether a joined query is to blame for lost writes, if PostgreSQL has aborted the transaction. */
  get mayLoseWrites(): boolean {
    const joined = this.failure?.joined;
    return joined !== undefined && this.writes > Number(joined.isWrite);
  }

  noteStatement(statement: Statement): void {
    if (this.writes < 2 && isWrite(statement)) this.writes += 1;
  }

  /** Passes on the answer to a query that has joined from the injected client. */
  watch<T>(statement: Statement, answer: Promise<T>): Promise<T> {
    const call = holderAround(currentFrame());
    const label = (call === this.outerCall ? undefined : call?.label) ?? this.transaction.firstLabel;
    return answer.catch((error: unknown) => {
      this.noteFailure(error, { label: label ?? 'a locked call', isWrite: isWrite(statement) });
      throw error;
    });
  }

  noteFailure(error: unknown, joined?: Failure['joined']): void {
    const last = this.failure?.error;
    // The engine of Prisma 6 has the server's code only in its message.
    const isRefusal =
      hasCode(error, IN_FAILED_TRANSACTION) || errorText(error).includes(`"${IN_FAILED_TRANSACTION}"`);
    // A client's own error, as for a wrong argument, aborts nothing.
    const isHarmless = damageOf(error, 'postgres') === 'unknown' && damageOf(last, 'postgres') === 'level';
    if (error !== last && !isRefusal && !isHarmless) this.failure = { error, joined };
  }

  /** Called when the application commits a transaction that PostgreSQL has aborted. */
  tellRollback(): void {
    const { failure, transaction } = this;
    if (failure?.joined === undefined || !this.mayLoseWrites) return;
    logError(
      new Logger('DistributedLock'),
      `Your transaction around ${failure.joined.label} was rolled back at its COMMIT, and none of its writes are stored. A query on the ` +
        `injected client had joined the ${transaction.name}, and its error was caught (${databaseTextOf(failure.error)}). ` +
        'PostgreSQL ends a transaction after any failed query. Take the lock before your transaction, or send that query through ' +
        'a nested transaction of yours, which undoes only itself: see rule 5 in docs/five-rules.md.',
    );
  }
}

function isWrite(statement: Statement): boolean {
  if (onlyReads(statement)) return false;
  if (typeof statement !== 'string' || /^(?:INSERT|UPDATE|DELETE)\b/i.test(statement)) return true;
  return statementsOf(statement, 'postgres').some(
    (each) => !isRead(each) && !isSavepointStatement(each) && !SETTINGS.postgres.setter.test(each),
  );
}
