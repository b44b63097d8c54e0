/**
 * Cancels the running query of a transaction that has failed. Its rollback would wait for that query, and the next holder for its fence.
 *
 * The cancelling statement needs a connection of the application's pool, and can't be taken back while it waits for one. By then the
 * query may have ended, and another request may have its session. So there are two steps:
 *
 * 1. A harmless question for the database's clock waits for the pool. If the query ends meanwhile, its connection is free without a cancelling.
 * 2. The statement is sent with a deadline by that clock. The transaction keeps its connection until the answer or that deadline.
 */
import { setTimeout as pause } from 'node:timers/promises';
import { withTimeout } from '../../utils/with-timeout.js';
import type { DataLayer } from '../../contracts/data-layer.js';
import { rowsOf } from '../../sql/rows.js';
import type { SqlDatabase } from '../../sql/sql-database.js';
import { LAST_QUERY_LIMIT_MS, type Transaction } from '../state/transaction.js';

/** The time that the statement gets to reach the server. If a busy pool makes it miss one, it is sent again with the next. */
const DEADLINES_MS = [1_000, 4_000, 16_000];

/**
 * Resolves when the query has ended, and no statement can hit its connection's next user.
 *
 * @param fenceRow - names the transaction's session
 */
export async function cancelRunningQuery(
  transaction: Transaction,
  layer: DataLayer,
  database: SqlDatabase,
  fenceRow: Readonly<Record<string, unknown>>,
): Promise<void> {
  let underWay: Promise<unknown> | undefined;
  const cancel = async (): Promise<void> => {
    for (const limit of DEADLINES_MS) {
      await pause(LAST_QUERY_LIMIT_MS);
      if (!transaction.isBusy) return;
      const [row] = rowsOf(await layer.query(`SELECT ${database.now} AS clock`));
      if (!transaction.isBusy) return;
      const statement = database.cancelQuery(fenceRow, Number(row['clock']) + limit);
      const answer = layer.query(statement).catch(() => undefined);
      underWay = withTimeout(limit + LAST_QUERY_LIMIT_MS, answer);
      await answer;
    }
  };
  cancel().catch(() => undefined);
  // If the server has ended the session, the pause also lets the driver see the closed socket before the ROLLBACK.
  await Promise.all([transaction.drain(), pause(LAST_QUERY_LIMIT_MS)]);
  await underWay;
}
