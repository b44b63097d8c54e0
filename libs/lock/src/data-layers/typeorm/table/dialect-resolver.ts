/** Chooses the SQL dialect for a TypeORM data source: PostgreSQL, MySQL or MariaDB. */
import type { DataSource } from 'typeorm';
import {
  databaseOfVersion,
  type DatabaseUser,
  unsupportedDatabase,
} from '../../../sql/database-detection.js';
import { lockTableIn } from '../../../sql/lock-table.js';
import { MARIADB } from '../../../sql/mariadb/mariadb.js';
import { MYSQL } from '../../../sql/mysql/mysql.js';
import { POSTGRES } from '../../../sql/postgres/postgres.js';
import type { Dialect } from '../../../sql/dialect.js';
import { MariadbDialect } from '../../../sql/mariadb/mariadb-dialect.js';
import { MysqlDialect } from '../../../sql/mysql/mysql-dialect.js';
import { Pgpool } from '../../../sql/postgres/pgpool.js';
import { PostgresDialect } from '../../../sql/postgres/postgres-dialect.js';

/**
 * The dialect of a data source's database. The lock table is in the data source's schema, if it names one.
 *
 * @param version - the server's response to `VERSION_QUERY`. Without it, the dialect is only a guess where {@link needsVersion} is true.
 * @throws {LockConfigurationError} the database is not supported.
 */
export function dialectOf(dataSource: DataSource, user: DatabaseUser, version?: string): Dialect {
  const { type, schema } = dataSource.options as { readonly type: string; readonly schema?: string };
  if (type === 'postgres') return new PostgresDialect(lockTableIn(POSTGRES, schema), pgpoolOf(dataSource));
  if (!needsVersion(dataSource)) throw unsupportedDatabase(user, `a data source of type "${type}"`);
  const guess = type === 'mysql' ? MYSQL : MARIADB;
  const database = version === undefined ? guess : databaseOfVersion(version, user);
  return database === MYSQL
    ? new MysqlDialect(lockTableIn(MYSQL, schema))
    : new MariadbDialect(lockTableIn(MARIADB, schema), database);
}

const pgpools = new WeakMap<DataSource, Pgpool>();

/**
 * Returns the object that finds out whether a data source connects through the proxy Pgpool. `typeormLock()` and `typeormTransactions()`
 * share it, so that only one of them sends the test query.
 */
function pgpoolOf(dataSource: DataSource): Pgpool {
  return pgpools.getOrInsertComputed(dataSource, () => new Pgpool());
}

/** Whether only the server's version can tell the dialect. TypeORM's types `mysql` and `mariadb` both work with either server. */
export function needsVersion({ options: { type } }: DataSource): boolean {
  return type === 'mariadb' || type === 'mysql';
}
