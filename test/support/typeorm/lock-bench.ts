import {
  LockError,
  type LockRequest,
  type LockStrategy,
  type LockTransactions,
  outsideLocks,
} from 'nestjs-distributed-lock';
import {
  typeormLock,
  type TypeormLockSettings,
  typeormTransactions,
  type TypeormTransactionsOptions,
} from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { eventually } from '../eventually';
import { type MariadbServerOptions, startMariadb } from '../servers/mariadb-server';
import { startMysql } from '../servers/mysql-server';
import { startPostgres } from '../servers/postgres-server';
import { canStart, MissingServer, requireServer, type ServerKind } from '../servers/server-package';
import { sharedMariadb, sharedMysql, sharedPostgres, type SharedServer } from '../servers/shared-server';
import type { ThrowawayServer } from '../servers/throwaway-server';
import { runsCaseOf, type Twin } from '../servers/twins';
import {
  contextOf,
  type LockDataSourceOptions,
  openDataSource,
  prepareDatabase,
  typeOf,
} from './lock-data-source';

/** A database whose server tests can break. */
export interface DatabaseServer
  extends SharedServer, Pick<ThrowawayServer, 'host' | 'port' | 'kill' | 'pause' | 'resume'> {
  restart(): Promise<void>;
}

/** A throwaway PostgreSQL. Where none is installed, a database on the one of POSTGRES_URL. */
export async function anyPostgres(): Promise<DatabaseServer> {
  return canStart('postgresql') ? startPostgres() : unbreakable('postgresql', await sharedPostgres());
}

/** A throwaway MariaDB. Where none is installed, a database on the one of MARIADB_URL. */
export async function anyMariadb(options?: MariadbServerOptions): Promise<DatabaseServer> {
  return canStart('mariadb') ? startMariadb(options) : unbreakable('mariadb', await sharedMariadb());
}

/** A throwaway MySQL. Where none is installed, a database on the one of MYSQL_URL. */
export async function anyMysql(): Promise<DatabaseServer> {
  return canStart('mysql') ? startMysql() : unbreakable('mysql', await sharedMysql());
}

/** A test that tries to break a shared server is reported as not run. */
function unbreakable(kind: ServerKind, server: SharedServer): DatabaseServer {
  const { hostname: host, port } = new URL(server.url);
  const refuse = (): never => {
    throw new MissingServer(kind);
  };
  return {
    ...server,
    host,
    port: Number(port),
    kill: refuse,
    pause: refuse,
    resume: refuse,
    restart: refuse,
  };
}

/** The databases that the strategy is tested on. */
export const DATABASES: readonly { readonly database: string; start(): Promise<DatabaseServer> }[] = [
  { database: 'PostgreSQL', start: anyPostgres },
  { database: 'MariaDB', start: anyMariadb },
  { database: 'MySQL', start: anyMysql },
];

/** {@link DATABASES} for cases that need only one of the twins: see `twins.ts`. */
export function databasesWith(twin: Twin): typeof DATABASES {
  return DATABASES.filter(({ database }) => runsCaseOf(database, twin));
}

/** A database for one test file. Its strategies and data sources are closed after each test. */
export class LockBench {
  server!: DatabaseServer;
  /** One that is open as long as the bench, to prepare data and look at it. */
  dataSource!: DataSource;
  /**
   * Whether the server rolls back a REPEATABLE READ transaction that locks or changes a row which is newer than its snapshot. MariaDB
   * does since 11.6.2, also without the library.
   */
  checksSnapshots = false;
  private readonly strategies: LockStrategy[] = [];
  private readonly sources: DataSource[] = [];

  static async open(start: () => Promise<DatabaseServer>): Promise<LockBench> {
    const bench = new LockBench();
    await bench.open(start);
    return bench;
  }

  async open(start: () => Promise<DatabaseServer>): Promise<void> {
    this.server = await start();
    this.dataSource = await openDataSource(this.server.url);
    await prepareDatabase(this.dataSource);
    this.checksSnapshots = await checksSnapshots(this.server.url, (_url, sql) => this.dataSource.query(sql));
  }

  /** What {@link orConflict} gives for a locked call that reads rows which are newer than its snapshot. */
  unlessChecked<T>(newest: T): T | typeof CONFLICT {
    return this.checksSnapshots ? CONFLICT : newest;
  }

  /** Reports the test as not run on a shared server, which may be behind a proxy and must not be broken. */
  needsOwnServer(): void {
    const type = typeOf(this.server.url);
    requireServer(type === 'postgres' ? 'postgresql' : type);
  }

  /** A table with the numbers from 1 to `count` in its column `seq`. */
  series(count: number): string {
    return {
      postgres: `generate_series(1, ${count}) AS seq`,
      mariadb: `seq_1_to_${count}`,
      mysql: `JSON_TABLE(CONCAT('[0', REPEAT(',0', ${count - 1}), ']'), '$[*]' COLUMNS (seq FOR ORDINALITY)) AS series`,
    }[typeOf(this.server.url)];
  }

  /** An expression for all settings of a session that locks change. */
  get timeouts(): string {
    return {
      postgres:
        "concat_ws(' ', current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout'))",
      mariadb: "concat_ws(' ', @@innodb_lock_wait_timeout, @@max_statement_time, @@idle_transaction_timeout)",
      mysql: "concat_ws(' ', @@innodb_lock_wait_timeout, @@wait_timeout, @@transaction_isolation)",
    }[typeOf(this.server.url)];
  }

  /** How many sessions wait for a lock in the server. MySQL and MariaDB show only which statement runs. */
  async waitingSessions(statement: string): Promise<number> {
    const sql =
      typeOf(this.server.url) === 'postgres'
        ? 'SELECT 1 FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE datname = current_database() AND NOT granted'
        : `SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND ID <> CONNECTION_ID() AND INFO REGEXP '${statement}'`;
    return (await outsideLocks(() => this.dataSource.query<unknown[]>(sql))).length;
  }

  untilWaiting(statement: string): Promise<void> {
    return eventually('a session waits', async () => (await this.waitingSessions(statement)) > 0);
  }

  async openDataSource(options: LockDataSourceOptions = {}): Promise<DataSource> {
    const dataSource = await openDataSource(this.server.url, options);
    this.sources.push(dataSource);
    return dataSource;
  }

  strategy(options: TypeormLockSettings = {}, dataSource: DataSource = this.dataSource): LockStrategy {
    const strategy = typeormLock(options)(contextOf(dataSource));
    this.strategies.push(strategy);
    return strategy;
  }

  transactions(
    options: TypeormTransactionsOptions = {},
    dataSource: DataSource = this.dataSource,
  ): LockTransactions {
    return typeormTransactions(options)(contextOf(dataSource));
  }

  /** Closes everything that a test has opened. */
  async clear(): Promise<void> {
    for (const strategy of this.strategies.splice(0)) await strategy.close?.();
    for (const dataSource of this.sources.splice(0)) if (dataSource.isInitialized) await dataSource.destroy();
  }

  /** Also runs after `open` has failed for lack of a server. If it rejected then, a `Promise.all` could leave that unhandled. */
  async close(): Promise<void> {
    await this.clear();
    await this.dataSource?.destroy();
    await this.server?.stop();
  }
}

type Tests = (bench: LockBench, isPostgres: boolean, isMysql: boolean, database: string) => void;

/** {@link describeOnDatabases} for tests of hooks, runners and wrappers, which need only one of the twins. */
export function describeWithTwin(twin: Twin, title: string, tests: Tests): void {
  describeOnDatabases(title, tests, databasesWith(twin));
}

/** Runs tests on each database, with a bench that is open when they run, and cleared after each of them. */
export function describeOnDatabases(title: string, tests: Tests, databases = DATABASES): void {
  describe.each(databases)(`${title} on $database`, ({ database, start }) => {
    const bench = new LockBench();

    beforeAll(() => bench.open(start));

    afterEach(() => bench.clear());

    afterAll(() => bench.close());

    tests(bench, database === 'PostgreSQL', database === 'MySQL', database);
  });
}

/** {@link LockBench.checksSnapshots} for a test without a bench. */
export async function checksSnapshots(
  url: string,
  query: (url: string, sql: string) => Promise<readonly Record<string, unknown>[]>,
): Promise<boolean> {
  if (typeOf(url) === 'postgres') return false;
  return (await query(url, "SHOW VARIABLES LIKE 'innodb_snapshot_isolation'")).at(0)?.['Value'] === 'ON';
}

/** The server's own refusal, if it {@link LockBench.checksSnapshots}. */
export const CONFLICT = 'Record has changed since last read';

/** Resolves to {@link CONFLICT} if the server has refused a statement of the application so. An error of the library stays. */
export function orConflict<T>(work: Promise<T>): Promise<T | typeof CONFLICT> {
  return work.catch((error: Error) => {
    const isOfServer =
      !(error instanceof LockError) && `${error.message} ${String(error.cause)}`.includes(CONFLICT);
    if (isOfServer) return CONFLICT;
    throw error;
  });
}

export function lockRequest(key: string, request: Partial<LockRequest> = {}): LockRequest {
  return { key, waitTime: 10_000, ttl: 10_000, holdAtLeast: 0, ...request };
}

/** How a promise ended: the error's code, or 'fine'. */
export function outcome(pending: Promise<unknown>): Promise<string> {
  return pending.then(
    () => 'fine',
    (error: { readonly code?: string; readonly message?: string }) => error.code ?? String(error.message),
  );
}
