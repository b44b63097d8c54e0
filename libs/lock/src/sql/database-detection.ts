/** Finds out from a server's version which supported database it is, and words the error for an unsupported database. */
import { LockConfigurationError } from '../contracts/lock-error.js';
import { MARIADB, STRICT_MARIADB } from './mariadb/mariadb.js';
import { MYSQL } from './mysql/mysql.js';
import { POSTGRES } from './postgres/postgres.js';
import type { SqlDatabase } from './sql-database.js';

/** The suffix that {@link VERSION_QUERY} adds to MariaDB's version if the session has `innodb_snapshot_isolation` on. */
const STRICT = ' with snapshot isolation';

/**
 * Queries the server's version. Only MariaDB runs the SQL inside the `/*M!` comment, which appends " MariaDB". The version alone would not
 * identify MariaDB, because an operator can set it to any text.
 *
 * `innodb_snapshot_isolation` is looked up in a table, because older releases of MariaDB lack that variable.
 */
export const VERSION_QUERY =
  `SELECT concat(version() /*M! , ' MariaDB', (SELECT IF(COUNT(*) > 0, '${STRICT}', ' ') FROM information_schema.SESSION_VARIABLES ` +
  "WHERE VARIABLE_NAME = 'INNODB_SNAPSHOT_ISOLATION' AND VARIABLE_VALUE = 'ON') */) AS version";

/** The feature that needs the database, such as `typeormLock()`. The error about an unsupported database names it. */
export type DatabaseUser = keyof typeof ALTERNATIVES;

const USE_APPLICATION_TRANSACTION =
  'Or keep the lock, remove transaction: true, and begin and commit the transaction inside the locked method. It is not fenced then.';

/** The advice that each strategy or data layer gives on an unsupported database. */
export const ALTERNATIVES = {
  'typeormLock()':
    'Or use another strategy: redisLock() for several servers, or memoryLock(), which holds in one process only.',
  'typeormTransactions()': USE_APPLICATION_TRANSACTION,
  'clsTransactions()': USE_APPLICATION_TRANSACTION,
  'prismaTransactions()': USE_APPLICATION_TRANSACTION,
  'drizzleTransactions()': USE_APPLICATION_TRANSACTION,
  'mikroOrmTransactions()': USE_APPLICATION_TRANSACTION,
  'sequelizeTransactions()': USE_APPLICATION_TRANSACTION,
  'dataLayerTransactions()': USE_APPLICATION_TRANSACTION,
  'The migration of the lock table': 'Or remove it: only typeormLock() and transaction: true need the table.',
  'The migration of sqlLock()': 'Or remove it: only sqlLock() needs its tables.',
} as const;

/**
 * Recognizes PostgreSQL, MariaDB or MySQL from a server's version text.
 *
 * @param version - the response to {@link VERSION_QUERY}
 * @throws {LockConfigurationError} the server is not supported.
 */
export function databaseOfVersion(version: string, user: DatabaseUser): SqlDatabase {
  if (version.startsWith('PostgreSQL')) return POSTGRES;
  if (version.includes('MariaDB')) return version.endsWith(STRICT) ? STRICT_MARIADB : MARIADB;
  const isMysql = /^\d+\.\d+\.\d+/.test(version) && !/tidb|vitess|planetscale|oceanbase/i.test(version);
  if (isMysql && version.localeCompare(OLDEST_MYSQL, 'en', { numeric: true }) >= 0) return MYSQL;
  throw unsupportedDatabase(user, `the server "${version}"`, isMysql ? 'this MySQL is too old' : undefined);
}

/** The first version of MySQL with CREATE PROCEDURE IF NOT EXISTS. */
export const OLDEST_MYSQL = '8.0.29';

export function unsupportedDatabase(
  user: DatabaseUser,
  database: string,
  reason: string = REASONS.find(([name]) => name.test(database))?.[1] ?? 'the library has no SQL for it',
): LockConfigurationError {
  return new LockConfigurationError(
    `${user} can't use ${database}: ${reason}. Use PostgreSQL, MariaDB, or MySQL ${OLDEST_MYSQL} or later. ${ALTERNATIVES[user]}`,
  );
}

/**
 * Why a database is not supported, for the error message. The patterns match the `type` of a TypeORM data source, or the server's version.
 */
const REASONS: readonly (readonly [RegExp, string])[] = [
  [
    /sqlite|sqljs|capacitor|cordova|expo|nativescript|react-native/,
    'SQLite has no row locks that servers share',
  ],
  [
    /cockroach/i,
    "it speaks PostgreSQL's protocol, but the library also relies on how PostgreSQL locks and ends sessions",
  ],
  [
    /tidb|vitess|planetscale|oceanbase/i,
    "it speaks MySQL's protocol, but the library also relies on how one MySQL server locks and ends sessions",
  ],
  [
    /aurora-/,
    'the Data API has no connection whose end frees a lock, unlike the types "mysql" and "postgres"',
  ],
  [/mongodb/, 'it has no SQL'],
];
