/**
 * Cancels a query that waits for its own caller. Suppose that a transaction has locked a row, and its code then awaits a query that needs
 * the same row on another connection. PostgreSQL sees no deadlock there, and would wait for ever. MySQL and MariaDB need no help, because
 * they have `innodb_lock_wait_timeout`.
 *
 * With other clients than TypeORM, such a query hangs, and `slow-wait-warning.ts` warns after half of `waitTime`.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { cancelIfBlockedBy } from '../../../sql/postgres/postgres-admin-statements.js';
import { serverOf, sessionOf } from '../drivers/pg.js';
import type { Runner } from '../internals/private-members.js';
import type { RunnerLink } from '../runners/runner-link.js';

/**
 * After this long, a query is cancelled if it waits for a row that is locked by the idle transaction around it. The library then assumes a
 * deadlock: the transaction's code awaits the query, and the query waits for the transaction.
 */
const MAX_BLOCKED_MS = 5_000;

/**
 * Sends a query that code inside a transaction has made on a second connection. Cancels the query if it waits for a row that this same
 * transaction has locked, because that wait would never end.
 *
 * @param runner - the runner of the query, on PostgreSQL
 * @param around - the transaction whose code has made the query
 * @param advice - the end of the error's message
 */
export async function failIfBlocked<T>(
  runner: Runner,
  send: () => Promise<T>,
  around: RunnerLink,
  advice: string,
): Promise<T> {
  const { transaction } = around;
  let hasResponse = false;
  let cancelling: Promise<unknown> | undefined;
  const cancel = async (): Promise<unknown> => {
    const [own, blocked] = [await around.connect(), await runner.connect()];
    // If the query runs on another server, its process id would name an unrelated session on the transaction's server.
    if (serverOf(own) !== serverOf(blocked)) return [];
    const sql = cancelIfBlockedBy(sessionOf(own), sessionOf(blocked));
    return transaction.sendFirst(async () => (hasResponse ? [] : around.send(sql)));
  };
  const timer = setInterval(() => {
    const isIdle =
      !transaction.isBusy && performance.now() - (transaction.root.activeAt ?? 0) >= MAX_BLOCKED_MS / 2;
    if (isIdle && transaction.isOpen) cancelling = cancel().catch(() => []);
  }, MAX_BLOCKED_MS).unref();
  try {
    return await send();
  } catch (cause) {
    const cancelled = await cancelling;
    if (!Array.isArray(cancelled) || cancelled.length === 0) throw cause;
    throw new LockConfigurationError(
      'A query would wait for its own caller: the query runs on another connection, and needs a row that the ' +
        `transaction around it has locked. So the query was cancelled. ${advice}`,
      { key: transaction.firstKey, cause },
    );
  } finally {
    hasResponse = true;
    clearInterval(timer);
  }
}
