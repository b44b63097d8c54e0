import { LockConfigurationError } from '../../contracts/lock-error.js';
import { asTableError } from '../../contracts/table-errors.js';
import { errorText } from '../../sql/failures.js';
import { LEASE_TABLE, type LeaseTable } from '../../sql/lease-table.js';
import { failureIn, type SqlDriver } from './drivers/driver.js';
import type { Run } from './serial-connection.js';

export interface TableSettings {
  /** The name of the strategy, for errors. */
  readonly strategy: string;
  readonly schema: string | undefined;
  readonly createTable: boolean;
}

/**
 * Finds the lease table, or creates it. It looks first, because even CREATE TABLE IF NOT EXISTS needs the right to create.
 *
 * @throws {LockConfigurationError} the table is missing, is another one, or may not be used.
 */
export async function setUpTable(driver: SqlDriver, settings: TableSettings, run: Run): Promise<LeaseTable> {
  const { strategy, createTable } = settings;
  const schema = settings.schema ?? (await run(driver.findSchema)).rows[0]?.['home'];
  if (typeof schema !== 'string') {
    const message = `sqlLock has no place for its table ${LEASE_TABLE}. Name a database in the url, and a schema that exists in the option schema.`;
    throw asTableError(new LockConfigurationError(message, { strategy }));
  }
  const table = driver.tableIn(schema);
  const unusable = (problem: string, cause: unknown): LockConfigurationError =>
    new LockConfigurationError(
      `sqlLock ${problem} the table ${table.path}: ${errorText(cause)}. ` +
        `"npx nestjs-distributed-lock schema ${driver.id} --leases --user NAME" prints the SQL that creates it and grants its rights.`,
      { strategy, cause },
    );
  const check = async (): Promise<LeaseTable> => {
    for (const statement of table.checks()) await run(statement);
    return table;
  };
  const explain = (error: unknown, problem: string): never => {
    const failure = failureIn(driver, error);
    throw failure === 'schema' || failure === 'no table' ? asTableError(unusable(problem, error)) : error;
  };

  try {
    return await check();
  } catch (error) {
    if (failureIn(driver, error) !== 'no table') return explain(error, "can't use");
    if (!createTable) return explain(error, 'has createTable: false, and misses');
  }
  try {
    await run(table.create());
  } catch (error) {
    // On PostgreSQL, a process fails if another one creates the table at the same time.
    return check().catch(() => explain(error, "can't create"));
  }
  return check().catch((error: unknown) => explain(error, "can't use"));
}
