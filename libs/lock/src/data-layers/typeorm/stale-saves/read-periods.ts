/**
 * Tells whether a transaction on MySQL or MariaDB has only read for a while. If a row has changed in that time, another session has
 * changed it. A write to any table ends the period, because a trigger or a foreign key can carry it to the row.
 */
import { mayCall } from '../../../sql/functions.js';
import { rowsOf } from '../../../sql/rows.js';
import { isRead, locksRows, mayRead, namesIn, readsNothing, statementsOf } from '../../../sql/statements.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import { listenToStatements } from '../drivers/mysql2-statements.js';

/** A time in which the connection has sent only plain reads. It has the {@link namesIn} each of them. */
export type ReadPeriod = ReadonlySet<string>;

/** The periods of one transaction. */
export class ReadPeriods {
  private reads = new Set<string>();

  /** Undefined if the driver doesn't show its statements. */
  static of(transaction: Transaction, connection: object): ReadPeriods | undefined {
    const periods = new ReadPeriods();
    const stopListening = listenToStatements(connection, (sql) => periods.note(sql));
    if (stopListening === undefined) return undefined;
    transaction.onEnd(stopListening);
    return periods;
  }

  /** The same object until the period ends. */
  get current(): ReadPeriod {
    return this.reads;
  }

  endCurrent(): void {
    this.reads = new Set();
  }

  private note(sql: string): void {
    if (isPlainRead(sql)) this.reads.add(namesIn(sql, 'mysql'));
    else if (!changesNothing(sql)) this.endCurrent();
  }
}

/** After a locking read, the method may have taken the row's newest values over. */
function isPlainRead(sql: string): boolean {
  const isSingle = !sql.includes(';') || statementsOf(sql, 'mysql').length === 1;
  return isSingle && isRead(sql) && !locksRows(sql) && !/\bLOCK\s+IN\s+SHARE\s+MODE\b/i.test(sql);
}

/** A new or released savepoint, or a renewal of the lock. A setting counts as a change, because `SET time_zone` changes the dates of a row. */
function changesNothing(sql: string): boolean {
  return RENEWAL.test(sql) || (readsNothing(sql) && !/\b(?:ROLLBACK|SET)\b/i.test(sql));
}

/** The `limitSilence` of both dialects. */
const RENEWAL = /^SET (?:@distributed_lock_idle = [^;]*, )?SESSION \w+_timeout = \d+$/;

/** Whether a read of the period may have written through a stored function, which a view can hide. Only the database knows those. */
export async function mayHaveWritten(
  period: ReadPeriod,
  transaction: Transaction,
  ask: (sql: string) => Promise<unknown>,
): Promise<boolean> {
  const names = [...period].join(' ');
  if (mayCall(names, await transaction.askFunctions())) return true;
  // Any name may be that of another database. Without this condition, MariaDB would open every table of the server.
  const databases = [...new Set(names.match(/\w+/g))].map((name) => `'${name}'`);
  const views = await ask(
    `SELECT table_name AS name FROM information_schema.views WHERE table_schema IN (${['DATABASE()', ...databases].join(', ')})`,
  );
  return rowsOf(views).some((view) => mayRead(names, String(view['name'])));
}
