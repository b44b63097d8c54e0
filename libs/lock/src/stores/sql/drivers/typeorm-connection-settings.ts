/**
 * Implements the option `dataSource` of `sqlLock()`: it reads the connection settings of the primary server from a TypeORM data source.
 * Nothing here imports TypeORM, because `sqlLock()` works without it.
 *
 * The settings are those of the data source's pool, as with the option `pool`. Until there is a pool, they are those that TypeORM will
 * give it. So a lock can be taken before `initialize()`, and released after `destroy()`.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { StrategyContext } from '../../../contracts/lock-strategy.js';
import type { DriverSource, SqlDriver } from './driver.js';
import { mysqlDriver } from './mysql2.js';
import { loadTypeorm } from './packages.cjs';
import { pgDriver } from './pg.js';

type Options = Readonly<Record<string, unknown>>;

/**
 * The parts of TypeORM's drivers that this file reads. The PostgreSQL driver has its pool in `master`. The driver for MySQL and MariaDB has
 * `pool` or `poolCluster`, and `createConnectionOptions`.
 */
interface TypeormDriver {
  readonly options: Options & {
    readonly type?: string;
    readonly schema?: string;
    readonly extra?: object;
    readonly replication?: { readonly master: Options };
  };
  readonly master?: object;
  readonly pool?: object;
  readonly poolCluster?: { readonly _nodes?: { readonly MASTER?: { readonly pool?: object } } };
  createConnectionOptions(options: object, credentials: object): object;
}

/** The driver for a database, and the schema that the TypeORM data source is configured with. */
export interface Database {
  readonly driver: SqlDriver;
  readonly schema?: string | undefined;
}

/**
 * Returns the driver and the schema for the option `dataSource` of `sqlLock()`.
 *
 * @param given - a data source, or its name in the application
 * @throws {LockConfigurationError} the data source is not for PostgreSQL, MySQL or MariaDB. If a name is given, its first use throws this.
 */
export function databaseOf(given: unknown, nest: StrategyContext): Database {
  if (typeof given !== 'string') return read(given);
  let found: Database | undefined;
  // Looks the data source up on first use, because Nest may still be creating it when the lock strategy is built.
  const find = (): Database => (found ??= read(provided(given, nest)));
  return {
    driver: {
      get name() {
        try {
          return find().driver.name;
        } catch {
          // The data source can't be found yet, so messages use a general name. If it stays missing, the startup reports that error.
          return 'The database';
        }
      },
      get id() {
        return find().driver.id;
      },
      get findSchema() {
        return find().driver.findSchema;
      },
      get failures() {
        return find().driver.failures;
      },
      tableIn: (schema) => find().driver.tableIn(schema),
      jobTableIn: (schema) => find().driver.jobTableIn(schema),
      open: (timeout, onBreak) => find().driver.open(timeout, onBreak),
    },
    get schema() {
      return find().schema;
    },
  };
}

/** Gets the data source with this name from Nest, by the injection token under which `@nestjs/typeorm` provides it. */
function provided(name: string, nest: StrategyContext): unknown {
  const typeorm = name === 'default' ? (loadTypeorm().exports as Options | undefined) : undefined;
  return nest.get(typeorm?.['DataSource'] ?? `${name}DataSource`);
}

function read(dataSource: unknown): Database {
  // Reads `driver` only once. A multi-tenant application may pass a proxy that returns the current tenant's driver each time, but all locks
  // must stay in one database.
  const { driver } = Object(dataSource) as { readonly driver?: TypeormDriver };
  const type = driver?.options?.type;
  if (driver === undefined || typeof type !== 'string')
    throw wrong("dataSource must be a DataSource of TypeORM, or its name, such as 'default'");
  if (type === 'mysql' || type === 'mariadb') return { driver: mysqlDriver(sourceOf(driver, mysqlOptions)) };
  if (type !== 'postgres')
    throw wrong(`dataSource has the type '${type}', but locks need 'postgres', 'mysql' or 'mariadb'`);
  return { driver: pgDriver(sourceOf(driver, pgOptions)), schema: driver.options.schema || undefined };
}

function sourceOf(
  driver: TypeormDriver,
  optionsOf: (driver: TypeormDriver, primary: Options) => object,
): DriverSource {
  let lastPool: object | undefined;
  return {
    get pool() {
      const ofMysql = driver.pool ?? driver.poolCluster?._nodes?.MASTER?.pool;
      // Uses a MySQL pool only if it comes from mysql2, whose pools have the method `promise`. TypeORM 0.3 prefers the older package
      // `mysql`, whose pools have settings that mysql2 can't read.
      return (lastPool = driver.master ?? (ofMysql && 'promise' in ofMysql ? ofMysql : lastPool));
    },
    get options() {
      return optionsOf(driver, driver.options.replication?.master ?? driver.options);
    },
  };
}

function mysqlOptions(driver: TypeormDriver, primary: Options): object {
  return driver.createConnectionOptions(driver.options, primary);
}

/**
 * Builds pg's options in the same way as `createPool` of TypeORM's PostgreSQL driver. That method can't be called here, because it also
 * connects.
 */
function pgOptions({ options }: TypeormDriver, primary: Options): object {
  const { url, host, port, username, password, database, ssl } = primary;
  return {
    connectionString: url,
    host,
    port,
    user: username,
    password,
    database,
    ssl,
    connectionTimeoutMillis: options['connectTimeoutMS'],
    application_name: options['applicationName'] ?? primary['applicationName'],
    ...options.extra,
  };
}

function wrong(problem: string): LockConfigurationError {
  return new LockConfigurationError(`sqlLock: ${problem}.`);
}
