/** The database session of a data layer's transaction, once a call with `transaction: true` has begun or joined it. */
import type { DataLayer } from '../../contracts/data-layer.js';
import { rowsOf } from '../../sql/response-rows.js';
import type { SqlDatabase } from '../../sql/sql-database.js';
import {
  runStatements,
  type ScriptSession,
  type StatementResult,
  type Statements,
} from '../../sql/statement-script.js';
import type { Transaction } from '../state/transaction.js';
import { cancelRunningQuery } from './query-cancel.js';

/** Runs the library's scripts in that session, checks that its transaction is open, and cancels its query. */
export class FencedSession {
  private readonly session: ScriptSession;
  /** The response to the latest write of a fencing token, which names the session. */
  private fenceRow: Readonly<Record<string, unknown>> | undefined;
  private cancellation: Promise<unknown> | undefined;

  /** @param send - sends a statement in the transaction, without queueing it */
  constructor(
    private readonly transaction: Transaction,
    private readonly layer: DataLayer,
    private readonly database: SqlDatabase,
    send: (sql: string) => Promise<unknown>,
  ) {
    const aside: ScriptSession = {
      run: (sql) => layer.query(sql).then(resultsOf),
      runAside: (statements) => runStatements(statements, aside),
    };
    this.session = { ...aside, run: (sql) => send(sql).then(resultsOf) };
  }

  /** Settles when {@link cancelQuery} has finished. The rollback waits for that. */
  get cancelling(): Promise<unknown> | undefined {
    return this.cancellation;
  }

  run(statements: Statements): Promise<readonly StatementResult[]> {
    return runStatements(statements, this.session);
  }

  /** Asks the database whether the transaction is still open, and rejects if it is not. */
  checkOpen(): Promise<unknown> {
    return this.run(this.database.beforeCommit);
  }

  noteFence(rows: StatementResult['rows']): void {
    this.fenceRow = rows[0] ?? {};
  }

  /** Cancels the running query. Before the first fencing token is written, there is no name to cancel it by. */
  cancelQuery(): void {
    const { transaction, fenceRow } = this;
    if (fenceRow !== undefined && transaction.isBusy)
      this.cancellation = cancelRunningQuery(transaction, this.layer, this.database, fenceRow);
  }
}

/**
 * Wraps a client's response as the result of one statement. `rows` is a getter, so that a statement without rows is never parsed: each
 * client has its own form of response for those.
 */
function resultsOf(response: unknown): readonly StatementResult[] {
  return [
    {
      command: '',
      get rows() {
        return rowsOf(response);
      },
    },
  ];
}
