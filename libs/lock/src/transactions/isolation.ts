import type { SqlFamily } from '../sql/statements.js';
import type { TransactionSource } from './transaction-source.js';

/** Asks for the isolation level of transactions that name none. */
export const ASK_ISOLATION: Readonly<Record<SqlFamily, string>> = {
  postgres: "SELECT current_setting('default_transaction_isolation') AS isolation",
  mysql: "SHOW VARIABLES WHERE Variable_name IN ('tx_isolation', 'transaction_isolation')",
};

/** @param isolation - the name of a level in any client's spelling, or the answer to {@link ASK_ISOLATION} */
export function keepsSnapshot(isolation: unknown, family: SqlFamily): boolean {
  // With SERIALIZABLE, MariaDB and MySQL lock the rows that they read.
  return (family === 'postgres' ? /repeatable|serializable/i : /repeatable/i).test(
    JSON.stringify(isolation) ?? '',
  );
}

/** @param locksReads - whether the reads of the call get `LOCK IN SHARE MODE` */
export function warnOfSnapshot(source: TransactionSource, label: string, locksReads: boolean): void {
  const deadlock = locksReads
    ? 'So its reads lock rows and gaps, which can deadlock with calls for other keys. '
    : '';
  source.warnOnce(
    `${label} takes its lock inside a transaction that has read before, under REPEATABLE READ or stricter. That snapshot ` +
      `is older than the lock, and lacks what the last holder wrote. ${deadlock}Take the lock first, or begin the transaction with READ COMMITTED.`,
  );
}
