/**
 * Checks the isolation levels of transactions with locks.
 *
 * A call's transaction is READ COMMITTED. Under a stricter level, the method could see data from before its lock, or fail with
 * serialization errors.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { callsAround } from '../../core/call/holding-call.js';
import { withCurrentRows } from '../../sql/mysql-family/locking-reads.js';
import { locksRows, MAY_SELECT, type SqlFamily } from '../../sql/sql-text-analysis.js';
import type { TransactionSource } from '../state/transaction-source.js';

/** The query for the database's default isolation level, which a transaction gets if it names none. */
export const ASK_ISOLATION: Readonly<Record<SqlFamily, string>> = {
  postgres: "SELECT current_setting('default_transaction_isolation') AS isolation",
  mysql: "SHOW VARIABLES WHERE Variable_name IN ('tx_isolation', 'transaction_isolation')",
};

/**
 * Whether a transaction with this isolation level reads all rows from one snapshot.
 *
 * @param isolation - the name of a level in any client's spelling, or the response to {@link ASK_ISOLATION}
 */
export function keepsSnapshot(isolation: unknown, family: SqlFamily): boolean {
  // With SERIALIZABLE, MariaDB and MySQL lock the rows that they read, so those reads get the newest rows.
  return (family === 'postgres' ? /repeatable|serializable/i : /repeatable/i).test(
    JSON.stringify(isolation) ?? '',
  );
}

/** Whether a statement makes a REPEATABLE READ transaction take its snapshot. A read does, and on PostgreSQL a write does too. */
export function takesSnapshot(sql: string, isMysql: boolean): boolean {
  return isMysql
    ? MAY_SELECT.test(sql)
    : !/^\s*(?:BEGIN|START|SET|SHOW|SAVEPOINT|RELEASE|ROLLBACK|LOCK)\b/i.test(sql);
}

/**
 * Returns an error if a locked call's read would miss changes of the lock's previous holder, because the transaction took its REPEATABLE
 * READ snapshot before it got the lock. This is for transactions whose reads the library can see, but can't rewrite.
 *
 * On MySQL and MariaDB, a read with `FOR UPDATE` or the like gets the newest rows, and is allowed.
 */
export function refusalOfOldRead(
  sql: string,
  family: SqlFamily | undefined,
  lateKeys: ReadonlySet<string>,
): Error | undefined {
  if (!MAY_SELECT.test(sql) || (family === 'mysql' && locksRows(sql) && withCurrentRows(sql) === sql))
    return undefined;
  for (const call of callsAround().filter(({ isHolding }) => isHolding)) {
    const key = call.holds.find(({ granted }) => lateKeys.has(granted.key))?.granted.key;
    if (key !== undefined) return (call.deferredError ??= oldSnapshotError(call.label, key));
  }
  return undefined;
}

export function oldSnapshotError(label: string, key: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} is inside a transaction with REPEATABLE READ, whose snapshot may lack what the last holder of "${key}" has written. ` +
      "Take the lock first, or begin that transaction with READ COMMITTED. If the call doesn't use it, make the call in outsideLocks().",
    { key },
  );
}

/**
 * Throws if a nested transaction requests a stricter isolation level than it can get. Inside a locked call, `db.transaction('SERIALIZABLE',
 * …)` becomes a savepoint, and a savepoint has the isolation level of its transaction. Code that requests a stricter level relies on that
 * level, so the code must not run without it.
 *
 * @param wanted - the level of the nested transaction, in any client's spelling
 * @param actual - the level of the transaction around it. Undefined counts as READ COMMITTED.
 * @param option - the option of the client that the wanted level comes from. Undefined if the nested transaction names its level.
 * @param mayBeginAround - whether the error may advise to begin a TypeORM transaction with the wanted level around the call. That fails
 *   with `typeormLock()` on PostgreSQL: its statement takes the transaction's snapshot before it has the lock, so the method's reads would
 *   reject.
 * @throws {LockConfigurationError} the wanted level is REPEATABLE READ or SERIALIZABLE, and stricter than the actual one.
 */
export function refuseStricterIsolation(
  wanted: unknown,
  actual: unknown,
  option?: string,
  mayBeginAround = false,
): void {
  const rank = rankOf(wanted);
  if (rank <= rankOf(actual)) return;
  const around = mayBeginAround
    ? 'If the method needs the level, begin the outermost transaction with it, around the locked call: ' +
      `dataSource.transaction('${LEVELS[rank]}', () => this.lockedMethod()). `
    : '';
  const advice =
    option === undefined
      ? 'Usually you can remove the level: if all code that writes the rows which the method reads takes this lock, they ' +
        `can't change during the call. ${around}Otherwise run the transaction before or after the locked method, or on another data source.`
      : `Its level comes from ${option}. Remove the level there, or begin this transaction with READ COMMITTED.`;
  throw new LockConfigurationError(
    `A transaction can't be ${LEVELS[rank]} inside the lock's transaction, which is ${LEVELS[rankOf(actual)]}. It was not begun. ${advice}`,
  );
}

const LEVELS = ['READ COMMITTED', 'REPEATABLE READ', 'SERIALIZABLE'];

function rankOf(isolation: unknown): number {
  if (typeof isolation !== 'string') return 0;
  return /serializable/i.test(isolation) ? 2 : Number(/repeatable/i.test(isolation));
}

/** Warns that the library adds `LOCK IN SHARE MODE` to a call's reads, because the transaction's snapshot is older than the lock. */
export function warnOfSnapshot(source: TransactionSource, label: string): void {
  source.warnOnce(
    `${label} takes its lock inside a transaction that has read before, under REPEATABLE READ or stricter. That snapshot ` +
      'is older than the lock, and lacks what the last holder wrote. So its reads lock rows and gaps, which can deadlock with calls for ' +
      'other keys. The server then rolls back a whole transaction, even after its method has charged a card or sent a mail. ' +
      'Take the lock first, or begin the transaction with READ COMMITTED.',
  );
}
