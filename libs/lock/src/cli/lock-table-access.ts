/** Lets the CLI reach the lock table of a SQL database without an ORM, through the drivers of `sqlLock()`. */
import { errorText } from '../sql/database-errors.js';
import { type LockTable, lockTableIn } from '../sql/lock-table.js';
import { MYSQL } from '../sql/mysql/mysql.js';
import { POSTGRES } from '../sql/postgres/postgres.js';
import type { SqlDatabase } from '../sql/sql-database.js';
import type { SqlDriver } from '../stores/sql/drivers/driver.js';
import { mysqlDriver } from '../stores/sql/drivers/mysql2.js';
import { pgDriver } from '../stores/sql/drivers/pg.js';
import { sourceOfUrl } from '../stores/sql/drivers/url-settings.js';
import { type StoreAddress, UsageError } from './argument-parser.js';
import { databaseAt } from './store-contract.js';

/** The SQL dialect, the table and the database driver with which the CLI sends statements to the lock table. */
export interface LockTableAccess {
  readonly sql: SqlDatabase;
  readonly table: LockTable;
  readonly driver: SqlDriver;
}

/**
 * Returns the SQL dialect, the table and the driver for the lock table at this address. It doesn't connect yet.
 *
 * @param user - the name with which an error message begins, such as `The command`
 * @throws {UsageError} the driver is not installed, or rejects the address.
 */
export function lockTableAt(address: StoreAddress, user: string): LockTableAccess {
  const { url, options } = databaseAt(address);
  const isPostgres = address.urls[0].kind === 'postgres';
  // The MySQL dialect also serves MariaDB, because the statements that the CLI sends are the same on both.
  const sql = isPostgres ? POSTGRES : MYSQL;
  try {
    const source = sourceOfUrl({ ...address.urls[0], href: url }, options);
    const driver = (isPostgres ? pgDriver : mysqlDriver)(source);
    return { sql, driver, table: lockTableIn(sql, address.schema ?? source.schema) };
  } catch (error) {
    throw new UsageError(errorText(error).replace(/^sqlLock/, user));
  }
}
