/** What `sqlLock()` needs of a database driver. `pg.ts` and `mysql2.ts` implement it. */
import {
  type OptionalPackage,
  unsupportedPackageError,
} from '../../../contracts/options/optional-packages.js';
import type { JobTable } from '../../../sql/job-table.js';
import type { LeaseTable } from '../../../sql/lease-table.js';

/** The response to one statement. Values are text or null, whatever parsers the application has set. */
export interface SqlResult {
  readonly rows: readonly Readonly<Record<string, unknown>>[];
  /** Number of rows that it changed. */
  readonly count: number;
  /** Only MySQL and MariaDB have one. */
  readonly insertId?: number;
}

/** One connection of the strategy's own, so its statements never join a transaction of the application. */
export interface SqlConnection {
  /** Resolves when it can run statements. */
  readonly opened: Promise<void>;
  /** Runs one statement, and commits it. */
  run(statement: string): Promise<SqlResult>;
  /** Says goodbye to the server if it can, and closes the socket without waiting for a response. */
  end(): void;
}

/**
 * What an error means. `conflict`: the statement was undone because of another one, and can run again. `no table`. `schema`: the
 * table is another one, or may not be used. `read-only`: the server is a replica.
 */
export type SqlFailure = 'conflict' | 'no table' | 'schema' | 'read-only';

/** A driver package, such as `pg`, together with the settings for one database. */
export interface SqlDriver {
  /** For messages. */
  readonly name: string;
  /** The database's name in the CLI command `schema`. */
  readonly id: string;
  /** Returns the `home` of the table, where no schema is given. */
  readonly findSchema: string;
  /** The codes of errors, by what they mean. */
  readonly failures: Readonly<Record<SqlFailure, readonly (string | number)[]>>;
  tableIn(schema: string): LeaseTable;
  jobTableIn(schema: string): JobTable;
  /**
   * @param timeout - milliseconds after which the strategy gives up on a statement. The server must not wait for rows longer.
   * @param onBreak - called when the connection fails or ends, also while it is idle
   */
  open(timeout: number, onBreak: () => void): SqlConnection;
}

/** Where the settings of connections come from. They are read for each connection, and a pool comes before the others. */
export interface DriverSource {
  readonly url?: string;
  readonly options?: object;
  /** The password for the next connection, in place of that in `options`. */
  readonly password?: () => unknown;
  readonly pool?: object;
}

export const APPLICATION_NAME = 'nestjs-distributed-lock';

/**
 * The idle time before TCP keep-alives, unless the driver's options set another. Firewalls forget connections that are silent for a few
 * minutes. It also replaces 0, which means the system's two hours.
 */
export const KEEP_ALIVE_MS = 10_000;

export function failureIn({ failures }: SqlDriver, error: unknown): SqlFailure | undefined {
  const { code, errno } = (error ?? {}) as { readonly code?: string; readonly errno?: number };
  const kinds = Object.keys(failures) as SqlFailure[];
  return kinds.find((kind) => failures[kind].some((known) => known === code || known === errno));
}

/** @throws {LockConfigurationError} the package is not installed. */
export function requirePackage<Package>(
  name: OptionalPackage,
  load: () => { readonly exports?: unknown; readonly cause?: unknown },
): Package {
  const { exports, cause } = load();
  if (exports !== undefined) return exports as Package;
  throw unsupportedPackageError('sqlLock()', name, "it can't be loaded", cause);
}
