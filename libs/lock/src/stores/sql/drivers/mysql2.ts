/** The driver of `sqlLock()` for MySQL and MariaDB, on the package `mysql2`. */
import type { Socket } from 'node:net';
import type { Connection, QueryError, ResultSetHeader, TypeCastField } from 'mysql2';
import { MysqlJobTable } from '../../../sql/mysql-family/mysql-job-table.js';
import {
  FIND_MYSQL_SCHEMA,
  IS_WRITABLE,
  MysqlLeaseTable,
  OUT_OF_RANGE,
} from '../../../sql/mysql-family/mysql-lease-table.js';
import { DEADLOCK, OLD_SNAPSHOT, seconds } from '../../../sql/mysql-family/mysql-family.js';
import {
  type DriverSource,
  KEEP_ALIVE_MS,
  requirePackage,
  type SqlDriver,
  type SqlResult,
} from './driver.js';
import { loadMysql2 } from './packages.cjs';

/**
 * The parts of the package `mysql2` that this driver uses. They are declared here, because the package's own types lack the constructor
 * `Connection` and its socket.
 */
interface Mysql2 {
  createPool(options: object): MysqlPool & { end(): void };
  readonly Connection: new (options: { config: object }) => Connection & { readonly stream: Socket };
}

/** The parts of a callback pool of mysql2 that this driver uses. A pool of `mysql2/promise` has such a pool in its property `pool`. */
interface MysqlPool {
  readonly config: { readonly connectionConfig: ConnectionConfig };
  emit(event: 'connection', connection: Connection): unknown;
}

/** The options of a connection, after mysql2 has parsed them. */
interface ConnectionConfig {
  readonly clientFlags: number;
  readonly keepAliveInitialDelay?: number;
}

/**
 * Two constants of the MySQL protocol: the client flag that allows several statements in one query, and the id of the collation
 * `utf8mb4_unicode_ci`.
 */
const MULTI_STATEMENTS = 0x1_0000;
const UTF8MB4 = 224;

/** Overrides those of the application's mysql2 options that would change the library's statements or the form of their results. */
const PLAIN = {
  typeCast: (field: TypeCastField) => field.string('utf8'),
  // Skips mysql2's search for placeholders, which takes 3 µs per statement. The library's statements have none.
  queryFormat: (statement: string) => statement,
  namedPlaceholders: false,
  rowsAsArray: false,
  nestTables: undefined,
  // Stops mysql2 from capturing a stack trace for each statement, which costs more than the rest of the driver.
  trace: false,
};

const READ_ONLY = 1290;

/**
 * A statement that fails if the server has `read_only` on. It makes the same check as the expression {@link IS_WRITABLE}, but also works on
 * servers where `read_only` is a word such as `OFF` instead of a number.
 */
const CHECK_WRITABLE = "SET @is_writable = ~0 + (CONCAT(@@global.read_only) NOT IN ('0', 'OFF'))";

/**
 * A query that tests whether the check for a read-only replica ({@link IS_WRITABLE}) can be embedded in each write statement, which is
 * faster than a separate check. It returns `setting` = 0 if so. That needs two things:
 * - The server's `read_only` is a number, and not a word such as `OFF`.
 * - Replication isn't statement-based. Replicas would otherwise run the check too, and fail it.
 */
const CAN_CHECK_INSIDE = `SELECT @@global.read_only AS setting FROM DUAL
  WHERE NOT @@global.log_bin OR @@session.binlog_format <> 'STATEMENT'`;

export function isMysqlPool(pool: object): boolean {
  return (
    'getConnection' in pool && (corePool(pool) as Partial<MysqlPool>).config?.connectionConfig !== undefined
  );
}

/**
 * Creates the driver with which `sqlLock()` connects to MySQL or MariaDB.
 *
 * @throws {LockConfigurationError} the package `mysql2` is not installed.
 */
export function mysqlDriver(source: DriverSource): SqlDriver {
  const mysql = requirePackage<Mysql2>('mysql2', loadMysql2);
  // Returns a mysql2 pool from which to copy the connection settings. It is called for each new connection, because the application may
  // have rotated the password.
  const readSource = (): MysqlPool => {
    const { pool } = source;
    if (pool) return corePool(pool);
    const { url, options, password } = source;
    return unusedPool(mysql, password ? { ...options, password: password() } : options, url);
  };
  // Reads the options once now, so that wrong options throw at startup.
  readSource();
  return {
    name: 'MySQL or MariaDB',
    id: 'mysql',
    findSchema: FIND_MYSQL_SCHEMA,
    failures: {
      conflict: [DEADLOCK, OLD_SNAPSHOT],
      'no table': [1146],
      schema: [1054, 1142, 1143], // no column or right
      'read-only': [READ_ONLY, 1036, 1792, 1836, 3989], // the server, table, transaction, engine or database
    },
    tableIn: (schema) => new MysqlLeaseTable(schema),
    jobTableIn: (schema) => new MysqlJobTable(schema),
    open(timeout, onBreak) {
      const core = readSource();
      const config = ownConfig(core.config.connectionConfig);
      const connection = new mysql.Connection({ config });
      connection.on('error', onBreak).on('end', onBreak);
      let canCheckInside = false;
      const run = (statement: string): Promise<SqlResult> =>
        new Promise((resolve, reject) => {
          const checksItself = canCheckInside && statement.includes(IS_WRITABLE);
          connection.query(checksItself ? statement : betweenChecks(statement), (error, response) =>
            error
              ? reject(explained(error))
              : resolve(resultOf(checksItself ? response : (response as unknown[])[1])),
          );
        });
      const open = async (): Promise<void> => {
        await new Promise<void>((resolve, reject) =>
          connection.connect((error) => (error ? reject(error) : resolve())),
        );
        // Runs the application's listeners for the pool's event `connection`, because they may set the role or the database of each new
        // connection.
        core.emit('connection', connection);
        Object.assign(config, PLAIN);
        const wait = seconds(timeout);
        await run(
          `SET NAMES utf8mb4, SESSION autocommit = 1, sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', sql_safe_updates = 0,
            sql_select_limit = ${Number.MAX_SAFE_INTEGER}, innodb_lock_wait_timeout = ${wait}, lock_wait_timeout = ${wait}`,
        );
        canCheckInside = (await run(CAN_CHECK_INSIDE)).rows[0]?.['setting'] === '0';
      };
      return {
        opened: open(),
        run,
        end() {
          connection.end(() => undefined);
          setImmediate(() => {
            connection.destroy();
            connection.stream.destroy();
          });
        },
      };
    },
  };
}

/** Creates a pool only to have mysql2 parse the options, which works in every version of mysql2. The pool never connects. */
function unusedPool(mysql: Mysql2, options: object | undefined, uri: string | undefined): MysqlPool {
  const pool = mysql.createPool(
    uri === undefined
      ? { ...options }
      : // Decodes the database's name here, because old versions of mysql2 don't.
        { database: decodeURIComponent(new URL(uri).pathname.slice(1)), ...options, uri },
  );
  pool.end();
  return pool;
}

/**
 * Copies a pool's connection settings for a connection of the library's own. The copy uses `utf8mb4`, so that any database name can be
 * written in a statement.
 */
function ownConfig(given: ConnectionConfig): object {
  const copy = Object.create(
    Object.getPrototypeOf(given) as object,
    Object.getOwnPropertyDescriptors(given),
  ) as object;
  return Object.assign(copy, {
    pool: undefined,
    charsetNumber: UTF8MB4,
    clientFlags: given.clientFlags | MULTI_STATEMENTS,
    keepAliveInitialDelay: given.keepAliveInitialDelay || KEEP_ALIVE_MS,
  });
}

/**
 * Wraps a statement in two checks that fail if the server is `read_only`. The first check keeps writes off a replica. The second catches a
 * server that became read-only while the statement was waiting.
 */
function betweenChecks(statement: string): string {
  return `${CHECK_WRITABLE};${statement.replaceAll(IS_WRITABLE, '~0')};${CHECK_WRITABLE}`;
}

function explained(error: QueryError): Error {
  if (error.errno !== OUT_OF_RANGE) return error;
  return Object.assign(new Error('The server runs with read_only'), { errno: READ_ONLY });
}

function corePool(pool: object): MysqlPool {
  return ('pool' in pool ? Object(pool.pool) : pool) as MysqlPool;
}

function resultOf(result: unknown): SqlResult {
  if (Array.isArray(result)) return { rows: result as SqlResult['rows'], count: 0 };
  const { affectedRows, insertId } = result as ResultSetHeader;
  return { rows: [], count: affectedRows, insertId: Number(insertId) };
}
