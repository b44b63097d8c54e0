/**
 * Cancels the running query of a transaction that has failed. The rollback would wait for that query, and the next holder would wait for
 * the transaction's fence.
 *
 * The cancelling statement needs a connection of the application's pool, and can't be taken back while it waits for one. By then the query
 * may have ended, and the statement would hit another request that has the same session. So there are two steps:
 *
 * 1. A harmless query for the database's clock waits for the pool. If the running query ends meanwhile, nothing needs to be cancelled.
 * 2. The cancelling statement is sent with a deadline by that clock. The transaction keeps its connection until the response or the
 *    deadline.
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
 * Resolves when the running query has ended, and no cancelling statement can hit the connection's next user any more.
 *
 * @param fenceRow - the response to the transaction's fence, which names the transaction's session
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
  // If the server has ended the session, the pause also lets the driver see the closed socket before the ROLLBACK.
  await Promise.all([transaction.drain(), pause(LAST_QUERY_LIMIT_MS)]);
  await underWay;
}
