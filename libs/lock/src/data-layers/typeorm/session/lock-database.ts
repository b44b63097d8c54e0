/**
 * Gives `typeormLock()` and `typeormTransactions()` access to the database of one data source. It finds the data source, runs the library's
 * own statements, and turns the driver's errors into those of the library.
 */
import * as nestTypeorm from '@nestjs/typeorm';
import type { DataSource, QueryRunner } from 'typeorm';
import type { RunnerLink } from '../runners/runner-link.js';
import { assertIntegration } from '../../../contracts/integrations.js';
import { LockConfigurationError, LockKeyError, LockUnavailableError } from '../../../contracts/lock-error.js';
import type { StrategyContext } from '../../../contracts/lock-strategy.js';
import { ALTERNATIVES, VERSION_QUERY, type DatabaseUser } from '../../../sql/database-detection.js';
import {
  BLOCKED_TABLE_ADVICE,
  errorText,
  isOutOfLocks,
  isServerFull,
  mayNotEndSession,
  TOO_MANY_LOCKS_ADVICE,
} from '../../../sql/database-errors.js';
import type { LockIdentity } from '../../../sql/lock-table.js';
import { hasRows, type StatementResult, type Statements, valueOf } from '../../../sql/statement-script.js';
import { TablePurge } from '../../../sql/table-purge.js';
import { Checkouts } from '../pool/connection-checkouts.js';
import { POLL_INTERVAL_MS, PooledConnection } from '../pool/pooled-connection.js';
import { dialectOf, needsVersion } from '../table/dialect-resolver.js';
import type { Dialect } from '../../../sql/dialect.js';
import { SpareConnection } from '../pool/spare-connection.js';
import type { Driver } from '../drivers/driver.js';
import { MYSQL2 } from '../drivers/mysql2.js';
import { PG } from '../drivers/pg.js';
import { TableCheck } from '../table/table-check.js';
import { ExplainedTimeout, ResponseTimeout, pause, WaitLimit } from '../internals/call-wait-limit.js';
import type { DataSourceRecord, JoinedRunnerFactory } from '../internals/data-source-record.js';
import { joinedRunnerFactory } from '../joining/joined-runner.js';
import { patchForJoining } from '../patches/patches.js';
import { connectionsInUse, poolSizeOf } from '../internals/pool-inspection.js';
import { missingDriverMembers, type Source } from '../internals/private-members.js';
import { sourceInUse } from '../internals/proxy-unwrapping.js';

/** Everything that locks share for one data source: its dialect, its connections, and the check of its lock table. */
export class LockDatabase {
  readonly dataSource: DataSource;
  /** The SQL dialect. On MySQL and MariaDB, it is only a guess until {@link identify} has run. */
  dialect: Dialect;
  readonly driver: Driver;
  readonly strategy: string;
  readonly table: TableCheck;
  readonly purge: TablePurge;
  readonly record: DataSourceRecord;
  readonly createJoinedRunner: JoinedRunnerFactory;
  readonly checkouts: Checkouts;
  /**
   * A connection outside the pool, which the library opens when the pool is full. It fails if the server
   * allows no further connection. {@link runOnSpareIfFull} and {@link runOnPoolOrSpare} then wait for the
   * pool after all.
   */
  readonly spare: SpareConnection;
  /**
   * A connection outside the pool that only {@link cancelAbandoned} uses. The general-purpose {@link spare} can't do that job, because it
   * may be blocked by the same locked table as the statement that must be cancelled.
   */
  private readonly canceller: SpareConnection;
  private isIdentified: boolean;
  private hasCheckedMembers = false;
  /** What Nest provides: {@link dataSource}, or a proxy of it. */
  private readonly provided: DataSource;
  /** The second `LockDatabase` that {@link current} returns in a multi-tenant application. */
  private tenantDatabase: LockDatabase | undefined;
  private lastPing: { readonly at: number; readonly response: Promise<unknown> } | undefined;

  /**
   * Finds the data source among Nest's providers, and chooses its SQL dialect.
   *
   * @param name - the data source's name. Without one, the default data source is used.
   * @param isForTenants - true to keep using a multi-tenant proxy of the data source, instead of the object behind it: see {@link current}
   * @throws {LockConfigurationError} the application has no such data source, or its database is not supported.
   */
  constructor(
    private readonly nest: StrategyContext,
    readonly name?: string,
    readonly user: DatabaseUser = 'typeormLock()',
    isForTenants: boolean = false,
  ) {
    const { strategy } = nest;
    this.strategy = strategy;
    this.provided = findProvided(nest, name, user);
    const dataSource = isForTenants ? this.provided : sourceInUse(this.provided);
    assertIntegration(nest, 'typeorm', user);
    this.dataSource = dataSource;
    this.dialect = dialectOf(dataSource, user);
    this.driver = this.dialect.sql.family === 'postgres' ? PG : MYSQL2;
    this.isIdentified = !needsVersion(dataSource);
    const { isolationLevel = 'READ COMMITTED' } = dataSource.options as { readonly isolationLevel?: string };
    if (isolationLevel !== 'READ COMMITTED') {
      throw new LockConfigurationError(
        `The data source's isolation level is ${isolationLevel}, but inside a lock it must be READ COMMITTED: under a ` +
          'stricter one a transaction reads what was before it waited for the lock, or fails. Remove isolationLevel from ' +
          'the data source, and name it in the transactions outside locks that need it: dataSource.transaction(level, …).',
        { strategy },
      );
    }
    const record = patchForJoining(dataSource as unknown as Source);
    this.record = record;
    this.createJoinedRunner = record.createJoinedRunner ??= joinedRunnerFactory(record);
    this.checkouts = new Checkouts(this, record);
    this.spare = new SpareConnection(record.dataSource, this.driver);
    this.canceller = new SpareConnection(record.dataSource, this.driver);
    this.table = new TableCheck(this);
    const query = async (statement: string): Promise<StatementResult['rows']> =>
      (await this.run(statement))[0]?.rows ?? [];
    this.purge = new TablePurge(() => ({ sql: this.dialect.sql, table: this.dialect.table, query }));
  }

  /**
   * The `LockDatabase` for the running code, which is usually this one.
   *
   * A multi-tenant application may provide its `DataSource` as a proxy that leads to the current request's database. If that is another
   * database than {@link dataSource}, this returns a second `LockDatabase`, which locks through the proxy. It has separate state, so that a
   * query for one database is never sent in a transaction of the other.
   */
  get current(): LockDatabase {
    const { provided, dataSource } = this;
    if (provided === dataSource || provided.driver === dataSource.driver) return this;
    return (this.tenantDatabase ??= new LockDatabase(this.nest, this.name, this.user, true));
  }

  /**
   * Checks at startup that the data source's name is unique, and that the lock table can be used.
   *
   * @throws {LockConfigurationError} two data sources have the same name. Repositories could then use the one that the lock doesn't use.
   */
  async checkAtStartup(): Promise<void> {
    if (this.record.hasNamesake) {
      throw new LockConfigurationError(
        `The application has two data sources ${this.name === undefined ? 'without a name' : `named "${this.name}"`}, so ` +
          `repositories could write outside the transactions of ${this.user}. Call TypeOrmModule.forRoot() only once, or give the ` +
          'second data source a name of its own.',
        { strategy: this.strategy },
      );
    }
    await this.table.checkAtStartup();
  }

  async stopPurge(): Promise<void> {
    await Promise.all([this.purge.stop(), this.tenantDatabase?.stopPurge()]);
  }

  /**
   * Checks that the data source is initialised. Without that, it has no pool and knows no entities.
   *
   * @throws {LockUnavailableError} the data source is not initialised yet, or was destroyed.
   */
  assertInitialised(key?: string): void {
    if (this.dataSource.isInitialized) return;
    const name = this.name === undefined ? '' : ` "${this.name}"`;
    const reason = `the data source${name} is not initialised, or was destroyed. Take locks while it is there.`;
    throw this.unavailable(reason, key);
  }

  /**
   * Queries the server's version once, to choose between the dialects of MySQL and MariaDB.
   *
   * @param run - sends the query. The default needs a connection of the pool, which a call inside a transaction may not get.
   * @throws {LockConfigurationError} the server is not supported.
   */
  async identify(
    run = (statement: string): Promise<readonly StatementResult[]> => this.run(statement),
  ): Promise<Dialect> {
    if (this.isIdentified) return this.dialect;
    const version = String(valueOf(await run(VERSION_QUERY), 'version'));
    // Another call may have identified the server meanwhile. Its dialect must stay, because the table check may have stored the schema's
    // version there.
    if (!this.isIdentified) this.dialect = dialectOf(this.dataSource, this.user, version);
    this.isIdentified = true;
    return this.dialect;
  }

  /**
   * Lets the library send its lock statements on the connection of a transaction that the application has begun. The returned object never
   * releases that connection, because the application does.
   */
  async adopt(link: RunnerLink): Promise<PooledConnection> {
    return new PooledConnection(this, link.runner as unknown as QueryRunner, await link.connect(), () =>
      Promise.resolve(),
    );
  }

  /** Runs statements on a connection of their own. */
  async run(
    statements: Statements,
    key?: string,
    wait = new WaitLimit(),
  ): Promise<readonly StatementResult[]> {
    return this.runOn(await this.checkouts.forLibraryStatements(wait, key), statements, key, wait);
  }

  get isPoolFull(): boolean {
    const { dataSource } = this.record;
    return connectionsInUse(dataSource) >= (poolSizeOf(dataSource) || Infinity);
  }

  /**
   * Like {@link run}, but uses the {@link spare} connection if the pool is full. This is for queries about a
   * lock, because the calls that wait for that lock may be the ones that fill the pool.
   */
  runOnSpareIfFull(statements: Statements, key?: string): Promise<readonly StatementResult[]> {
    if (!this.isPoolFull) return this.run(statements, key);
    return this.spare.run(statements, SPARE_LIMIT_MS).catch(() => this.run(statements, key));
  }

  /**
   * Runs statements about another session, such as a cancellation. This waits briefly for the pool, and then
   * uses the {@link spare} connection.
   *
   * @param limit - milliseconds to reach the database
   * @param poolLimit - how many of those milliseconds to wait for the pool
   */
  async runOnPoolOrSpare(
    statements: Statements,
    limit: number,
    poolLimit = limit / 4,
  ): Promise<readonly StatementResult[]> {
    const wait = new WaitLimit(0, limit);
    const pooled = await this.checkouts
      .forLibraryStatements(new WaitLimit(0, poolLimit))
      .catch(() => undefined);
    if (pooled !== undefined) return this.runOn(pooled, statements, undefined, wait);
    return this.spare
      .run(statements, wait.leftToReachDatabase)
      .catch(() => this.run(statements, undefined, wait));
  }

  /**
   * Cancels a statement that is still waiting in the server, although the library has closed its connection. That happens while a backup
   * locks a table. Without the cancellation, such sessions would pile up and use up the server's connections.
   */
  cancelAbandoned(tag: string): void {
    const cancel = this.dialect.adminStatements.cancelAbandoned?.(tag);
    if (cancel === undefined) return;
    // The cancellation is sent on a connection outside the pool. The server may be hanging, and a login through the pool would then block
    // one of the application's connections. The pool is used only if the server refuses a further connection.
    this.canceller
      .run(cancel, SPARE_LIMIT_MS)
      .catch((error: unknown) => (isServerFull(error) ? this.run(cancel) : undefined))
      .catch(() => undefined);
  }

  private async runOn(
    connection: PooledConnection,
    statements: Statements,
    key: string | undefined,
    wait: WaitLimit,
  ): Promise<readonly StatementResult[]> {
    try {
      const results = await connection.run(statements, wait.responseTimeout, wait);
      this.checkPrivateMembers(connection);
      return results;
    } catch (error) {
      // The statements may have begun a transaction. Without a rollback, the application's next writes on this connection would be part of
      // it.
      await connection.rollback();
      wait.throwIfAborted();
      throw this.failure(error, key);
    } finally {
      void connection.returnToPool();
    }
  }

  /**
   * Warns once if TypeORM or the driver lacks a private member. This runs after the first statement, which is the table check at startup.
   */
  private checkPrivateMembers({ missingMembers }: PooledConnection): void {
    if (this.hasCheckedMembers) return;
    this.hasCheckedMembers = true;
    const { record } = this;
    const lossOfSpare = 'While the pool is used up, a holder with a long query can lose its lock.';
    record.warnOfMissing('TypeORM', missingDriverMembers(record.dataSource), lossOfSpare);
    const loss = 'A statement that ends the transaction of a lock may go unnoticed.';
    record.warnOfMissing(this.driver.name, missingMembers, loss);
  }

  /** Whether this session is running a query, in a transaction that began at least `age` milliseconds ago. */
  async isRunningQuery(session: number, age: number, limit: number): Promise<boolean> {
    const results = await this.runOnPoolOrSpare(this.dialect.adminStatements.lookAtWork(session, age), limit);
    return hasRows(results);
  }

  /**
   * Makes sure that the server responds. Calls within `limit` milliseconds share one `SELECT 1`, unless that query has failed.
   *
   * @throws the server doesn't respond.
   */
  async ping(limit: number): Promise<void> {
    const at = performance.now();
    if (this.lastPing === undefined || at - this.lastPing.at > limit) {
      const response = this.sendPing(limit);
      this.lastPing = { at, response };
      response.catch(() => (this.lastPing = undefined));
    }
    await this.lastPing.response;
  }

  /**
   * The {@link ping} of a health check, which never reuses an earlier response.
   *
   * @throws {LockUnavailableError} the server doesn't respond.
   */
  async checkHealth(limit: number): Promise<void> {
    this.assertInitialised();
    const at = performance.now();
    try {
      await this.sendPing(limit);
    } catch (error) {
      // The pool is full, and the server has rejected one more connection. That rejection is a response, too.
      const { refusal } = this.spare;
      if (this.isPoolFull && refusal !== undefined && refusal.at >= at && isServerFull(refusal.error)) return;
      const cause = error instanceof LockUnavailableError ? (error.cause ?? error) : error;
      const reason = `${this.dialect.database} can't be reached (${errorText(cause)}).`;
      throw new LockUnavailableError(reason, { strategy: this.strategy, cause });
    }
  }

  private sendPing(limit: number): Promise<unknown> {
    const at = performance.now();
    return this.runOnPoolOrSpare('SELECT 1', limit, SHORT_POOL_LIMIT_MS).catch((error: unknown) => {
      // The pool's connection may have been dead, so the ping is repeated in the remaining time, on a new connection outside the pool.
      const left = at + limit - performance.now();
      if (left <= 0) throw error;
      return this.spare.run('SELECT 1', left);
    });
  }

  /**
   * Asks the database whether some call really holds this lock, after a request for it has timed out. Resolves to true if that can't be
   * found out.
   */
  async hasHolder(lock: LockIdentity, limit: number): Promise<boolean> {
    const statement = this.dialect.adminStatements.lookForHolder?.(lock);
    return (
      statement === undefined ||
      this.runOnPoolOrSpare(statement, limit, SHORT_POOL_LIMIT_MS).then(hasRows, () => true)
    );
  }

  /**
   * Turns an error of the driver into the library error that the application gets. Don't call this for a busy lock or a deadlock: the code
   * that requests the lock must handle those itself.
   */
  failure(error: unknown, key?: string): Error {
    const context = { key, strategy: this.strategy, cause: error };
    const { dialect } = this;
    switch (dialect.failureOf(error)) {
      case 'schema':
        if (!mayNotEndSession(error)) return this.table.missingTableError(error, key);
        return new LockConfigurationError(
          `PostgreSQL doesn't let this role end the holder's session (${errorText(error)}), so the holder keeps the lock. The active ` +
            "role needs the rights of the holder's login, which a role from ALTER ROLE … SET role lacks. Grant it pg_signal_backend, " +
            "or use the holder's login without that role.",
          context,
        );
      case 'unsupported':
        return new LockConfigurationError(
          `The server does not understand the lock (${errorText(error)}): it must be ${dialect.servers} ` +
            `Use such a server. ${ALTERNATIVES[this.user]}`,
          context,
        );
      case 'value':
        return new LockKeyError(
          `The database can't read the value in the key "${key}" (${errorText(error)}).`,
          context,
        );
      default:
        return this.unavailable(`${dialect.database} failed (${errorText(error)}).`, key, error);
    }
  }

  unavailable(reason: string, key?: string, cause?: unknown): LockUnavailableError {
    const mayBeBlocked = cause instanceof ResponseTimeout && !(cause instanceof ExplainedTimeout);
    const advice = mayBeBlocked
      ? ` ${BLOCKED_TABLE_ADVICE}`
      : isOutOfLocks(cause)
        ? ` ${TOO_MANY_LOCKS_ADVICE}`
        : '';
    return new LockUnavailableError(reason + advice, { key, strategy: this.strategy, cause });
  }

  /**
   * Stops the periodic deletion of old rows from the lock table, and waits until the lock uses no connection. That wait is needed because
   * the data source is destroyed next, and the pool of `mysql2` fails if a connection ends while the pool is closing.
   */
  async close(): Promise<void> {
    const wait = new WaitLimit(CLOSE_LIMIT_MS);
    await Promise.all([this.purge.stop(), this.tenantDatabase?.close()]);
    while (!this.checkouts.isIdle && wait.left > 0) await pause(POLL_INTERVAL_MS);
  }
}

/**
 * How long `close()` waits. That is longer than the lock's own statements can take, which have 5 s to get a connection and 5 s for the
 * response. A shutdown may go on sooner.
 */
const CLOSE_LIMIT_MS = 11_000;

/**
 * The timeout for statements outside the pool: cancellations, and those on the spare connection. If a query
 * of `inspect()`, for example, times out on the spare connection, it is sent again through the pool.
 */
const SPARE_LIMIT_MS = 2_500;

/**
 * How long `ping` and `hasHolder` wait for a pool connection, before they use the spare one. The time is
 * short, because a locked call with `waitTime: 0` may be waiting for their result, and must fail quickly.
 */
const SHORT_POOL_LIMIT_MS = 20;

export function findDataSource(
  nest: StrategyContext,
  name: string | undefined,
  user: DatabaseUser = 'typeormLock()',
): DataSource {
  return sourceInUse(findProvided(nest, name, user));
}

function findProvided(nest: StrategyContext, name: string | undefined, user: DatabaseUser): DataSource {
  try {
    return nest.get<DataSource>(nestTypeorm.getDataSourceToken(name));
  } catch (error) {
    const [what, how] = name === undefined ? ['', ''] : [` named "${name}"`, ` with name: '${name}'`];
    throw new LockConfigurationError(
      `The application has no data source${what}, which ${user} needs. Import TypeOrmModule.forRoot(…)${how}, ` +
        'or say with the option dataSource which one to use.',
      { strategy: nest.strategy, cause: error },
    );
  }
}
