/** The TypeORM migration that creates the tables of `sqlLock()`, with the SQL that the strategy itself and the CLI use. */
import type { MigrationInterface, QueryRunner } from 'typeorm';
import { JOB_TABLE } from '../../../sql/job-table.js';
import { LEASE_TABLE } from '../../../sql/lease-table.js';
import { MysqlJobTable } from '../../../sql/mysql-family/mysql-job-table.js';
import { MysqlLeaseTable } from '../../../sql/mysql-family/mysql-lease-table.js';
import { PostgresJobTable } from '../../../sql/postgres/postgres-job-table.js';
import { FIND_POSTGRES_SCHEMA, PostgresLeaseTable } from '../../../sql/postgres/postgres-lease-table.js';
import { createIfMissing } from '../../../sql/postgres/postgres-schema.js';
import { dialectOf } from './dialect-resolver.js';
import { dataSourceOf } from './migrations.js';

/**
 * Creates the two tables of `sqlLock()`, one for its locks and one for the records of scheduled jobs. Add it to the `migrations` of the
 * data source that `sqlLock({ dataSource })` uses. A table that exists is left as it is.
 *
 * @publicApi
 */
export class InstallSqlLock1798416000000 implements MigrationInterface {
  /** TypeORM reads the migration's timestamp from the end of this name. A minifier may rename the class, but not this string. */
  readonly name = 'InstallSqlLock1798416000000';

  async up(queryRunner: QueryRunner): Promise<void> {
    const { sql, table } = dialectOf(dataSourceOf(queryRunner), 'The migration of sqlLock()');
    await (sql.family === 'postgres'
      ? createOnPostgres(queryRunner, table.schema)
      : createOnMysql(queryRunner));
  }

  /** Does not drop the tables. They may have existed before this migration, and their held locks and fencing tokens must not be lost. */
  down(_queryRunner?: QueryRunner): Promise<void> {
    return Promise.resolve();
  }
}

async function createOnPostgres(runner: QueryRunner, configured: string | undefined): Promise<void> {
  // Finds the schema as `sqlLock()` does. A new table earlier in the search path would hide the one in which running servers lock.
  const schema =
    configured || ((await runner.query(FIND_POSTGRES_SCHEMA)) as { home: string | null }[])[0].home;
  for (const Table of [PostgresLeaseTable, PostgresJobTable])
    await runner.query(createIfMissing(new Table(schema ?? undefined)));
}

async function createOnMysql(runner: QueryRunner): Promise<void> {
  // Looks first, because even a CREATE TABLE IF NOT EXISTS that creates nothing needs the privilege, and commits the open transaction.
  if (!(await runner.hasTable(LEASE_TABLE))) await runner.query(new MysqlLeaseTable().create());
  if (!(await runner.hasTable(JOB_TABLE))) await runner.query(new MysqlJobTable().create());
}
