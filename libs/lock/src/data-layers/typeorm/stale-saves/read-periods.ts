/**
 * Tracks the periods in which a transaction on MySQL or MariaDB has only read. If a row has changed within one such period, then another
 * session has changed it. A write to any table ends the period, because a trigger or a foreign key can make that write change the row.
 *
 * A **stretch** is a run of periods with only plain writes between them. Within one stretch, `written-row-probe.ts` can still tell who has
 * changed a row. Any other statement ends the stretch, such as a locking read, a setting, or a rollback to a savepoint.
 */
import { mayCall } from '../../../sql/stored-function-lookup.js';
import { rowsOf } from '../../../sql/response-rows.js';
import {
  isRead,
  locksRows,
  mayRead,
  namesIn,
  readsNothing,
  statementsOf,
} from '../../../sql/sql-text-analysis.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import { listenToStatements } from '../drivers/mysql2-statement-listener.js';

/** A period in which the connection has sent only plain reads. The set has the names in each of those reads: see {@link namesIn}. */
export type ReadPeriod = ReadonlySet<string>;

/** The period and the stretch in which a statement is sent. Each stays the same object until it ends, so `===` compares them. */
export interface Moment {
  readonly period: ReadPeriod;
  readonly stretch: object;
}

/** Splits the statements of one transaction into periods and stretches. */
export class ReadPeriods {
  private reads = new Set<string>();
  private stretch: object = {};

  /** Starts tracking a transaction. Returns undefined if this version of the driver doesn't let the library see its statements. */
  static of(transaction: Transaction, connection: object): ReadPeriods | undefined {
    const periods = new ReadPeriods();
    const stopListening = listenToStatements(connection, (sql) => periods.record(sql));
    if (stopListening === undefined) return undefined;
    transaction.onEnd(stopListening);
    return periods;
  }

  get now(): Moment {
    return { period: this.reads, stretch: this.stretch };
  }

  endStretch(): void {
    this.reads = new Set();
    this.stretch = {};
  }

  private record(sql: string): void {
    if (isPlainRead(sql)) this.reads.add(namesIn(sql, 'mysql'));
    else if (isPlainWrite(sql)) this.reads = new Set();
    else if (!changesNothing(sql)) this.endStretch();
  }
}

/**
 * Whether SQL at most writes rows, perhaps through a function, as in `SELECT sell()`. A `CALL` may do more, because a procedure can return
 * locked rows, or roll back.
 */
function isPlainWrite(sql: string): boolean {
  const isPlain = (each: string): boolean =>
    /^(?:INSERT|UPDATE|DELETE|REPLACE|LOAD|WITH|SELECT)\b/i.test(each) && !isLockingRead(each);
  return statementsOf(sql, 'mysql').every(isPlain);
}

/** Whether a statement is one SELECT that locks nothing. */
function isPlainRead(sql: string): boolean {
  const isSingle = !sql.includes(';') || statementsOf(sql, 'mysql').length === 1;
  return isSingle && isRead(sql) && !isLockingRead(sql);
}

/** A locking read ends a stretch, because the method may copy the newest values from it into its entity, and save them on purpose. */
function isLockingRead(sql: string): boolean {
  return locksRows(sql) || /\bLOCK\s+IN\s+SHARE\s+MODE\b/i.test(sql);
}

/**
 * Whether a statement can't change what the transaction reads. That is true of one that begins or releases a savepoint, and of the
 * library's own `SET` that keeps a lock alive. It is false for any other `SET`, because `SET time_zone` changes how dates are returned.
 */
function changesNothing(sql: string): boolean {
  return RENEWAL.test(sql) || (readsNothing(sql) && !/\b(?:ROLLBACK|SET)\b/i.test(sql));
}

/** Matches the statement that renews a lock: `limitSilence` of the MySQL and MariaDB dialects. */
const RENEWAL = /^SET (?:@distributed_lock_idle = [^;]*, )?SESSION \w+_timeout = \d+$/;

/**
 * Whether one of these SELECTs may have written through a stored function, perhaps one inside a view. This queries the database, because
 * the SQL doesn't show which names are functions or views.
 */
export async function mayHaveWritten(
  period: ReadPeriod,
  transaction: Transaction,
  query: (sql: string) => Promise<unknown>,
): Promise<boolean> {
  const names = [...period].join(' ');
  if (mayCall(names, await transaction.askFunctions())) return true;
  // Any name in the SQL may be that of another database. The query lists those names, because without a condition on `table_schema`,
  // MariaDB would open every table of the server.
  const databases = [...new Set(names.match(/\w+/g))].map((name) => `'${name}'`);
  const views = await query(
    `SELECT table_name AS name FROM information_schema.views WHERE table_schema IN (${['DATABASE()', ...databases].join(', ')})`,
  );
  return rowsOf(views).some((view) => mayRead(names, String(view['name'])));
}
