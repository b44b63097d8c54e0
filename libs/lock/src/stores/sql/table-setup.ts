/** Finds or creates the lease table of `sqlLock()`, and words the advice for a table that is missing. */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { asTableError } from '../../contracts/internal/table-errors.js';
import { errorText } from '../../sql/database-errors.js';
import { LEASE_TABLE, type LeaseTable } from '../../sql/lease-table.js';
import { failureIn, type SqlDriver } from './drivers/driver.js';
import type { Run } from './serial-connection.js';

export interface TableSettings {
  /** The name of the strategy, for errors. */
  readonly strategy: string;
  readonly schema: string | undefined;
  readonly createTable: boolean;
  /** Whether the application has a TypeORM data source whose migration would create the tables in this schema. */
  readonly canMigrate: boolean;
}

/**
 * Returns the advice that names the migration of a table, and the CLI command that prints its SQL. For a table outside the default schema,
 * the command includes `--schema`, because the administrator who runs the SQL has another `search_path` than the application.
 */
export function tableAdvice(
  { id }: SqlDriver,
  flag: '--leases' | '--jobs',
  path: string,
  { schema, canMigrate }: TableSettings,
): string {
  const hasOwnSchema = schema !== undefined || (id === 'postgres' && !path.startsWith('"public".'));
  const flags = `${flag} --user NAME${hasOwnSchema ? ' --schema NAME' : ''}`;
  const command = `"npx nestjs-distributed-lock schema ${id} ${flags}"`;
  if (!canMigrate) return `${command} prints the SQL that creates it and grants its rights.`;
  // The advice has a condition, because MySQL and MariaDB report a missing table like a missing privilege.
  return (
    "If the table is missing, add the migration InstallSqlLock1798416000000, from 'nestjs-distributed-lock/typeorm', to the migrations " +
    `of that database, and run them. This user needs SELECT, INSERT, UPDATE and DELETE on the table. Or run the SQL of ${command}, ` +
    'which creates the table and grants those rights.'
  );
}

/**
 * Finds the lease table, or creates it. It looks first, because even CREATE TABLE IF NOT EXISTS needs the privilege to create tables.
 *
 * @throws {LockConfigurationError} the table is missing or has the wrong columns, or the user lacks a privilege on it.
 */
export async function setUpTable(driver: SqlDriver, settings: TableSettings, run: Run): Promise<LeaseTable> {
  const { strategy, createTable } = settings;
  const schema = settings.schema ?? (await run(driver.findSchema)).rows[0]?.['home'];
  if (typeof schema !== 'string') {
    const message = `sqlLock has no place for its table ${LEASE_TABLE}. Name a database in the url, and a schema that exists in the option schema.`;
    throw asTableError(new LockConfigurationError(message, { strategy }));
  }
  const table = driver.tableIn(schema);
  // A hint for the error about a missing table: the table may belong in another schema. Errors about an existing table don't get this hint,
  // because following it would be dangerous. A server that switched schemas would no longer see the other servers' locks.
  const elsewhere =
    settings.schema === undefined && driver.id === 'postgres'
      ? ' If it belongs in another schema, give sqlLock() the option schema on all servers.'
      : '';
  const unusable = (problem: string, cause: unknown, more: string): LockConfigurationError =>
    new LockConfigurationError(
      `sqlLock ${problem} the table ${table.path}: ${errorText(cause)}. ` +
        tableAdvice(driver, '--leases', table.path, settings) +
        more,
      { strategy, cause },
    );
  const check = async (): Promise<LeaseTable> => {
    for (const statement of table.checks()) await run(statement);
    return table;
  };
  const explain = (error: unknown, problem: string, more = ''): never => {
    const failure = failureIn(driver, error);
    throw failure === 'schema' || failure === 'no table'
      ? asTableError(unusable(problem, error, more))
      : error;
  };

  try {
    return await check();
  } catch (error) {
    if (failureIn(driver, error) !== 'no table') return explain(error, "can't use");
    if (!createTable) return explain(error, 'has createTable: false, and misses', elsewhere);
  }
  try {
    await run(table.create());
  } catch (error) {
    // If CREATE TABLE fails, checks whether the table exists by now. On PostgreSQL, that statement fails when another process creates the
    // table at the same time.
    return check().catch(() => explain(error, "can't create", elsewhere));
  }
  return check().catch((error: unknown) => explain(error, "can't use"));
}
