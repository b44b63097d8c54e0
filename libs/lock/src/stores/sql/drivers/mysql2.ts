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

/** What is used of the package. Its types lack this constructor, and the socket. */
interface Mysql2 {
  createPool(options: object): MysqlPool & { end(): void };
  readonly Connection: new (options: { config: object }) => Connection & { readonly stream: Socket };
}

/** What is read of a pool with callbacks. One with promises has it in `pool`. */
interface MysqlPool {
  readonly config: { readonly connectionConfig: ConnectionConfig };
  emit(event: 'connection', connection: Connection): unknown;
}

/** The options of a connection, as the package has read them. */
interface ConnectionConfig {
  readonly clientFlags: number;
  readonly keepAliveInitialDelay?: number;
}

/** Numbers of the protocol: a capability of the client, and the collation `utf8mb4_unicode_ci`. */
const MULTI_STATEMENTS = 0x1_0000;
const UTF8MB4 = 224;

/** Replaces the options that would change statements or their responses. */
const PLAIN = {
  typeCast: (field: TypeCastField) => field.string('utf8'),
  // No statement has placeholders, and the search for them takes 3 µs.
  queryFormat: (statement: string) => statement,
  namedPlaceholders: false,
  rowsAsArray: false,
  nestTables: undefined,
  // A stack trace per statement costs more than the rest of the driver.
  trace: false,
};

const READ_ONLY = 1290;

/** {@link IS_WRITABLE} as a statement of its own. It also works where the setting is a word. */
const CHECK_WRITABLE = "SET @is_writable = ~0 + (CONCAT(@@global.read_only) NOT IN ('0', 'OFF'))";

/**
 * Returns the `setting` 0 if {@link IS_WRITABLE} works inside a write. The setting must be a number, and replicas must get the rows of such
 * a write, instead of evaluating it again with their own `read_only`.
 */
const CAN_CHECK_INSIDE = `SELECT @@global.read_only AS setting FROM DUAL
  WHERE NOT @@global.log_bin OR @@session.binlog_format <> 'STATEMENT'`;

export function isMysqlPool(pool: object): boolean {
  return (
    'getConnection' in pool && (corePool(pool) as Partial<MysqlPool>).config?.connectionConfig !== undefined
  );
}

/** @throws {LockConfigurationError} the package is not installed. */
export function mysqlDriver(source: DriverSource): SqlDriver {
  const mysql = requirePackage<Mysql2>('mysql2', loadMysql2);
  // Read for each connection, because the password may be renewed.
  const readSource = (): MysqlPool => {
    const { pool } = source;
    if (pool) return corePool(pool);
    const { url, options, password } = source;
    return unusedPool(mysql, password ? { ...options, password: password() } : options, url);
  };
  // Wrong options fail the startup.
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
        // The application may choose its role or database there.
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

/** Only reads the options, as every version of the package can. It never connects. */
function unusedPool(mysql: Mysql2, options: object | undefined, uri: string | undefined): MysqlPool {
  const pool = mysql.createPool(
    uri === undefined
      ? { ...options }
      : // Old versions don't decode the name.
        { database: decodeURIComponent(new URL(uri).pathname.slice(1)), ...options, uri },
  );
  pool.end();
  return pool;
}

/** A copy for a connection of the strategy. Its character set can spell the name of every database. */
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

/** The first check keeps writes off a replica. The second covers a statement that waited while the setting changed. */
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
