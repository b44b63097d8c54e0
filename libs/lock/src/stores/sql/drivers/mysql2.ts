import type { Socket } from 'node:net';
import type { Connection, ResultSetHeader, TypeCastField } from 'mysql2';
import { FIND_MYSQL_SCHEMA, MysqlLeaseTable } from '../../../sql/mysql-family/mysql-lease-table.js';
import { DEADLOCK, OLD_SNAPSHOT, seconds } from '../../../sql/mysql-family/mysql-family.js';
import { type DriverSource, KEEP_ALIVE_MS, loaded, type SqlDriver, type SqlResult } from './driver.js';
import { loadMysql2 } from './packages.cjs';

/** What is used of the package. Its types lack this constructor, and the socket. */
interface Mysql2 {
  createPool(options: object): MysqlPool & { end(): void };
  readonly Connection: new (options: { config: object }) => Connection & { readonly stream: Socket };
}

/** What is read of a pool with callbacks. One with promises has it in `pool`. */
interface MysqlPool {
  readonly config: { readonly connectionConfig: object };
  emit(event: 'connection', connection: Connection): unknown;
}

/** Replaces the options that would change statements or their answers. */
const PLAIN = {
  typeCast: (field: TypeCastField) => field.string('ascii'),
  queryFormat: undefined,
  namedPlaceholders: false,
  rowsAsArray: false,
  nestTables: undefined,
  // A stack trace per statement costs more than the rest of the driver.
  trace: false,
};

const READ_ONLY = 1290;

export function isMysqlPool(pool: object): boolean {
  return (
    'getConnection' in pool && (corePool(pool) as Partial<MysqlPool>).config?.connectionConfig !== undefined
  );
}

/** @throws {LockConfigurationError} the package is not installed. */
export function mysqlDriver({ url, options, pool }: DriverSource): SqlDriver {
  const mysql = loaded<Mysql2>('mysql2', loadMysql2);
  const core = pool
    ? corePool(pool)
    : unusedPool(mysql, { ...options, ...(url !== undefined && { uri: url }) });
  const given = core.config.connectionConfig;
  return {
    name: 'MySQL or MariaDB',
    id: 'mysql',
    findSchema: FIND_MYSQL_SCHEMA,
    failures: {
      conflict: [DEADLOCK, OLD_SNAPSHOT],
      'no table': [1146],
      schema: [1054, 1142, 1143], // no column or right
      'read-only': [READ_ONLY, 1792, 1836],
    },
    tableIn: (schema) => new MysqlLeaseTable(schema),
    open(timeout, onBreak) {
      const copy = Object.create(
        Object.getPrototypeOf(given) as object,
        Object.getOwnPropertyDescriptors(given),
      ) as object;
      const connection = new mysql.Connection({ config: Object.assign(copy, { pool: undefined }) });
      connection.on('error', onBreak).on('end', onBreak);
      const run = (statement: string): Promise<SqlResult> =>
        new Promise((resolve, reject) => {
          connection.query(statement, (error, result) => (error ? reject(error) : resolve(resultOf(result))));
        });
      const open = async (): Promise<void> => {
        await new Promise<void>((resolve, reject) =>
          connection.connect((error) => (error ? reject(error) : resolve())),
        );
        // The application may choose its role or database there.
        core.emit('connection', connection);
        Object.assign(copy, PLAIN);
        const wait = seconds(timeout);
        await run(
          `SET SESSION autocommit = 1, sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', sql_safe_updates = 0,
            sql_select_limit = ${Number.MAX_SAFE_INTEGER}, innodb_lock_wait_timeout = ${wait}, lock_wait_timeout = ${wait}`,
        );
        // An administrator's account may write to a replica, where its locks would exclude no other process.
        const { rows } = await run('SELECT @@global.read_only AS is_read_only');
        if (['0', 'OFF'].includes(String(rows[0]?.['is_read_only']))) return;
        throw Object.assign(new Error('The server runs with read_only'), { errno: READ_ONLY });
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
function unusedPool(mysql: Mysql2, options: object): MysqlPool {
  const pool = mysql.createPool({ keepAliveInitialDelay: KEEP_ALIVE_MS, ...options });
  pool.end();
  return pool;
}

function corePool(pool: object): MysqlPool {
  return ('pool' in pool ? Object(pool.pool) : pool) as MysqlPool;
}

function resultOf(result: unknown): SqlResult {
  if (Array.isArray(result)) return { rows: result as SqlResult['rows'], count: 0 };
  const { affectedRows, insertId } = result as ResultSetHeader;
  return { rows: [], count: affectedRows, insertId: Number(insertId) };
}
