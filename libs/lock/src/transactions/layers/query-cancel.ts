/**
 * Cancels the running query of a transaction that has failed. Otherwise the rollback would wait for that query, and the lock's next holder
 * would wait for the rollback.
 *
 * The cancelling statement needs a second connection, and may have to wait for the pool. Meanwhile the query may end, and its connection
 * may go to another request, whose query would be cancelled instead. Two steps prevent that:
 *
 * 1. A harmless query for the database's clock does the waiting for the pool. If the running query ends meanwhile, nothing is cancelled.
 * 2. The cancelling statement gets a deadline by that clock. The transaction keeps its connection until the response or the deadline.
 */
import { setTimeout as pause } from 'node:timers/promises';
import { withTimeout } from '../../utils/with-timeout.js';
import type { DataLayer } from '../../contracts/data-layer.js';
import { rowsOf } from '../../sql/response-rows.js';
import type { SqlDatabase } from '../../sql/sql-database.js';
import { LAST_QUERY_LIMIT_MS, type Transaction } from '../state/transaction.js';

/**
 * The time that each attempt of the cancelling statement gets to reach the server. If a busy pool makes an attempt miss its deadline, the
 * statement is sent again with the next, longer time.
 */
const DEADLINES_MS = [1_000, 4_000, 16_000];

/**
 * Cancels the running query of a failed transaction. Resolves when the connection can safely return to the pool: the query has ended, and
 * the cancelling statement can no longer hit another query.
 *
 * @param fenceRow - the response to the transaction's write to the lock table, which names the database session to cancel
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
      const response = layer.query(statement).catch(() => undefined);
      underWay = withTimeout(limit + LAST_QUERY_LIMIT_MS, response);
      await response;
    }
  };
  cancel().catch(() => undefined);
  // Before the ROLLBACK is sent, wait for the cancelled query to end, and for at least a short pause. Cancelling may have ended the whole
  // database session, and the driver needs the pause to notice its closed socket.
  await Promise.all([transaction.drain(), pause(LAST_QUERY_LIMIT_MS)]);
  await underWay;
}
