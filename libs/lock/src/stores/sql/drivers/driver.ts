/** The interface through which `sqlLock()` opens database connections and runs statements. `pg.ts` and `mysql2.ts` implement it. */
import {
  type OptionalPackage,
  unsupportedPackageError,
} from '../../../contracts/options/optional-packages.js';
import type { JobTable } from '../../../sql/job-table.js';
import type { LeaseTable } from '../../../sql/lease-table.js';

/** The response to one statement. Values are text or null, whatever parsers the application has set. */
export interface SqlResult {
  readonly rows: readonly Readonly<Record<string, unknown>>[];
  /** The number of rows that the statement changed. */
  readonly count: number;
  /** The statement's `LAST_INSERT_ID()`. Only MySQL and MariaDB report one. */
  readonly insertId?: number;
}

/** One connection of the strategy's own, so its statements never join a transaction of the application. */
export interface SqlConnection {
  /** Resolves when the connection has logged in, and can run statements. */
  readonly opened: Promise<void>;
  /** Runs one statement, and commits it. */
  run(statement: string): Promise<SqlResult>;
  /** Says goodbye to the server if it can, and closes the socket without waiting for a response. */
  end(): void;
}

/**
 * The kinds of database errors that the store handles:
 * - `conflict`: the statement was rolled back because of another one, as in a deadlock, and can run again.
 * - `no table`: the table doesn't exist.
 * - `schema`: the table has other columns than expected, or the user lacks a right to it.
 * - `read-only`: the server is a replica.
 */
export type SqlFailure = 'conflict' | 'no table' | 'schema' | 'read-only';

/** A driver package, such as `pg`, together with the settings for one database. */
export interface SqlDriver {
  /** The name of the database product in messages, such as `PostgreSQL`. */
  readonly name: string;
  /** The database's name in the CLI command `schema`. */
  readonly id: string;
  /** A SQL query that returns the schema for the library's tables, in the column `home`. It is used if the option `schema` is not set. */
  readonly findSchema: string;
  /** The database's error codes for each kind of failure. */
  readonly failures: Readonly<Record<SqlFailure, readonly (string | number)[]>>;
  tableIn(schema: string): LeaseTable;
  jobTableIn(schema: string): JobTable;
  /**
   * Opens a new connection to the database.
   *
   * @param timeout - milliseconds after which the library gives up on a statement. The database must not wait longer for a row lock.
   * @param onBreak - called when the connection fails or ends, even while it is idle
   */
  open(timeout: number, onBreak: () => void): SqlConnection;
}

/**
 * The sources of a driver's connection settings. They are read again for each new connection. If there is a `pool`, its settings are used
 * in place of the others.
 */
export interface DriverSource {
  readonly url?: string;
  readonly options?: object;
  /** The password for the next connection, in place of that in `options`. */
  readonly password?: () => unknown;
  readonly pool?: object;
}

export const APPLICATION_NAME = 'nestjs-distributed-lock';

/**
 * How long a connection is idle before TCP keep-alives begin, because firewalls drop connections that are silent for a few minutes. The
 * driver's options can set another time, except 0, which would mean the system's default of two hours.
 */
export const KEEP_ALIVE_MS = 10_000;

export function failureIn({ failures }: SqlDriver, error: unknown): SqlFailure | undefined {
  const { code, errno } = (error ?? {}) as { readonly code?: string; readonly errno?: number };
  const kinds = Object.keys(failures) as SqlFailure[];
  return kinds.find((kind) => failures[kind].some((known) => known === code || known === errno));
}

/**
 * Loads the package of a database driver, such as `pg`, and returns its exports.
 *
 * @throws {LockConfigurationError} the package is not installed.
 */
export function requirePackage<Package>(
  name: OptionalPackage,
  load: () => { readonly exports?: unknown; readonly cause?: unknown },
): Package {
  const { exports, cause } = load();
  if (exports !== undefined) return exports as Package;
  throw unsupportedPackageError('sqlLock()', name, "it can't be loaded", cause);
}
