import * as nestTypeorm from '@nestjs/typeorm';
import type { DataSource, QueryRunner } from 'typeorm';
import type { RunnerLink } from '../runners/runner-link.js';
import { assertIntegration } from '../../../contracts/integrations.js';
import { LockConfigurationError, LockKeyError, LockUnavailableError } from '../../../contracts/lock-error.js';
import type { StrategyContext } from '../../../contracts/lock-strategy.js';
import { ALTERNATIVES, ASK_VERSION, type DatabaseUser } from '../../../sql/databases.js';
import {
  BLOCKED_TABLE,
  errorText,
  isOutOfLocks,
  isServerFull,
  mayNotEndSession,
  TOO_MANY_LOCKS,
} from '../../../sql/failures.js';
import type { LockIdentity } from '../../../sql/lock-table.js';
import { hasRows, type StatementResult, type Statements, valueOf } from '../../../sql/script.js';
import { TablePurge } from '../../../sql/table-purge.js';
import { Checkouts } from '../pool/checkouts.js';
import { POLL_INTERVAL_MS, PooledConnection } from '../pool/pooled-connection.js';
import { dialectOf, needsVersion } from '../table/dialect-of.js';
import type { Dialect } from '../../../sql/dialect.js';
import { SpareConnection } from '../pool/spare-connection.js';
import type { Driver } from '../drivers/driver.js';
import { MYSQL2 } from '../drivers/mysql2.js';
import { PG } from '../drivers/pg.js';
import { TableCheck } from '../table/table-check.js';
import { ExplainedLimit, AnswerTimeout, pause, WaitLimit } from '../internals/wait-limit.js';
import type { DataSourceRecord, JoinedRunnerFactory } from '../internals/data-source-record.js';
import { joinedRunnerFactory } from '../joining/joined-runner.js';
import { patchForJoining } from '../patches/patches.js';
import { connectionsInUse, poolSizeOf } from '../internals/pools.js';
import { missingOfDriver, type Source } from '../internals/private-members.js';
import { sourceInUse } from '../internals/proxies.js';

/** The database of one data source, as the lock uses it. */
export class LockDatabase {
  readonly dataSource: DataSource;
  /** On MySQL and MariaDB, a guess until {@link identify}. */
  dialect: Dialect;
  readonly driver: Driver;
  readonly strategy: string;
  readonly table: TableCheck;
  readonly purge: TablePurge;
  readonly record: DataSourceRecord;
  readonly createJoinedRunner: JoinedRunnerFactory;
  readonly checkouts: Checkouts;
  readonly spare: SpareConnection;
  /** For {@link cancelAbandoned}, because a statement on {@link spare} may wait for the same table. */
  private readonly canceller: SpareConnection;
  private isIdentified: boolean;
  private hasCheckedMembers = false;
  /** What Nest provides: {@link dataSource}, or a proxy of it. */
  private readonly provided: DataSource;
  /** See {@link current}. */
  private ofTenants: LockDatabase | undefined;
  private heard: { readonly at: number; readonly answer: Promise<unknown> } | undefined;

  /**
   * @param name - the data source's name; the default one when absent
   * @param isForTenants - see {@link current}
   * @throws {LockConfigurationError} the application has no such data source, or its database can't lock.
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
   * The database of the running code. Nest's proxy may hide a second one, which stands for the current tenant. The locks of other
   * tenants then go through the proxy, with a record of their own, so that no query of this data source joins their transactions.
   */
  get current(): LockDatabase {
    const { provided, dataSource } = this;
    if (provided === dataSource || provided.driver === dataSource.driver) return this;
    return (this.ofTenants ??= new LockDatabase(this.nest, this.name, this.user, true));
  }

  /** @throws {LockConfigurationError} repositories may have got another data source than this one. */
  async checkAtStart(): Promise<void> {
    if (this.record.hasNamesake) {
      throw new LockConfigurationError(
        `The application has two data sources ${this.name === undefined ? 'without a name' : `named "${this.name}"`}, so ` +
          `repositories could write outside the transactions of ${this.user}. Call TypeOrmModule.forRoot() only once, or give the ` +
          'second data source a name of its own.',
        { strategy: this.strategy },
      );
    }
    await this.table.checkAtStart();
  }

  async stopPurge(): Promise<void> {
    await Promise.all([this.purge.stop(), this.ofTenants?.stopPurge()]);
  }

  /** @throws {LockUnavailableError} the data source knows no entities and has no pool yet, or not any more. */
  assertInitialised(key: string): void {
    if (this.dataSource.isInitialized) return;
    const name = this.name === undefined ? '' : ` "${this.name}"`;
    const reason = `the data source${name} is not initialised, or was destroyed. Take locks while it is there.`;
    throw this.unavailable(reason, key);
  }

  /**
   * Asks the server once which database it is.
   *
   * @param run - sends the question. A call inside a transaction may get no second connection from the pool.
   * @throws {LockConfigurationError} it is not supported.
   */
  async identify(
    run = (question: string): Promise<readonly StatementResult[]> => this.run(question),
  ): Promise<Dialect> {
    if (this.isIdentified) return this.dialect;
    const version = String(valueOf(await run(ASK_VERSION), 'version'));
    // Another call may have been faster, and the check of the lock table may have told its dialect the schema's version.
    if (!this.isIdentified) this.dialect = dialectOf(this.dataSource, this.user, version);
    this.isIdentified = true;
    return this.dialect;
  }

  /** The connection of an application's transaction, which the application gives back itself. */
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
    return this.runOn(await this.checkouts.forQuestion(wait, key), statements, key, wait);
  }

  get isPoolFull(): boolean {
    const { dataSource } = this.record;
    return connectionsInUse(dataSource) >= (poolSizeOf(dataSource) || Infinity);
  }

  /** {@link run} for a question about a lock. Calls that wait for that lock may have filled the pool. */
  look(statements: Statements, key?: string): Promise<readonly StatementResult[]> {
    if (!this.isPoolFull) return this.run(statements, key);
    // The server may allow no further connection.
    return this.spare.run(statements, SPARE_LIMIT_MS).catch(() => this.run(statements, key));
  }

  /**
   * Runs statements about another session, also while the pool is full.
   *
   * @param limit - milliseconds to reach the database
   * @param poolLimit - how many of them to wait for the pool
   */
  async ask(
    statements: Statements,
    limit: number,
    poolLimit = limit / 4,
  ): Promise<readonly StatementResult[]> {
    const wait = new WaitLimit(0, limit);
    const pooled = await this.checkouts.forQuestion(new WaitLimit(0, poolLimit)).catch(() => undefined);
    if (pooled !== undefined) return this.runOn(pooled, statements, undefined, wait);
    // The server may allow no further connection.
    return this.spare.run(statements, wait.leftToReach).catch(() => this.run(statements, undefined, wait));
  }

  /** Cancels the wait of a closed connection's session. During a backup, sessions that wait for a table would fill the server. */
  cancelAbandoned(tag: string): void {
    const cancel = this.dialect.oversight.cancelAbandoned?.(tag);
    if (cancel === undefined) return;
    // The pool comes last, because a login at a silent server would keep its place there.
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
      const results = await connection.run(statements, wait.answerLimit, wait);
      this.checkPrivateMembers(connection);
      return results;
    } catch (error) {
      // The statements may have begun a transaction. The application's next writes on this connection would join it.
      await connection.rollback();
      wait.throwIfAborted();
      throw this.failure(error, key);
    } finally {
      void connection.giveBack();
    }
  }

  /** The first statement is the check of the lock table, at the start. */
  private checkPrivateMembers({ missingMembers }: PooledConnection): void {
    if (this.hasCheckedMembers) return;
    this.hasCheckedMembers = true;
    const { record } = this;
    const lossOfSpare = 'While the pool is used up, a holder with a long query can lose its lock.';
    record.warnOfMissing('TypeORM', missingOfDriver(record.dataSource), lossOfSpare);
    const loss = 'A statement that ends the transaction of a lock may go unnoticed.';
    record.warnOfMissing(this.driver.name, missingMembers, loss);
  }

  /** Whether the server runs a query in a transaction that began at least `age` milliseconds ago. */
  async isAtWork(session: number, age: number, limit: number): Promise<boolean> {
    const results = await this.ask(this.dialect.oversight.lookAtWork(session, age), limit);
    return hasRows(results);
  }

  /**
   * Makes sure that the server answers. Calls within `limit` milliseconds share one question, unless it has failed.
   *
   * @throws it doesn't.
   */
  async hear(limit: number): Promise<void> {
    const at = performance.now();
    if (this.heard === undefined || at - this.heard.at > limit) {
      const answer = this.ask('SELECT 1', limit, SHORT_POOL_LIMIT_MS).catch((error: unknown) => {
        // The pool's connection may have been stale.
        const left = at + limit - performance.now();
        if (left <= 0) throw error;
        return this.spare.run('SELECT 1', left);
      });
      this.heard = { at, answer };
      answer.catch(() => (this.heard = undefined));
    }
    await this.heard.answer;
  }

  /** Whether a call holds the lock for which a statement has waited in vain. True if the server doesn't say. */
  async hasHolder(lock: LockIdentity, limit: number): Promise<boolean> {
    const question = this.dialect.oversight.lookForHolder?.(lock);
    return question === undefined || this.ask(question, limit, SHORT_POOL_LIMIT_MS).then(hasRows, () => true);
  }

  /** The error for a caller. It handles `busy` and `deadlock` itself. */
  failure(error: unknown, key?: string): Error {
    const context = { key, strategy: this.strategy, cause: error };
    const { dialect } = this;
    switch (dialect.failureOf(error)) {
      case 'schema':
        if (!mayNotEndSession(error)) return this.table.refusal(error, key);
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
    const mayBeBlocked = cause instanceof AnswerTimeout && !(cause instanceof ExplainedLimit);
    const advice = mayBeBlocked ? ` ${BLOCKED_TABLE}` : isOutOfLocks(cause) ? ` ${TOO_MANY_LOCKS}` : '';
    return new LockUnavailableError(reason + advice, { key, strategy: this.strategy, cause });
  }

  /**
   * Ends the purge, and waits until the lock uses no connection. The data source is destroyed next, and the pool of mysql2 fails
   * if a connection ends meanwhile.
   */
  async close(): Promise<void> {
    const wait = new WaitLimit(CLOSE_LIMIT_MS);
    await Promise.all([this.purge.stop(), this.ofTenants?.close()]);
    while (!this.checkouts.isIdle && wait.left > 0) await pause(POLL_INTERVAL_MS);
  }
}

/** Longer than the lock's own questions take: each has 5 s to get a connection, and 5 s to be answered. A shut-down may go on sooner. */
const CLOSE_LIMIT_MS = 11_000;

/** How long a look at a lock waits for the connection beside the pool, before it waits for the pool. */
const SPARE_LIMIT_MS = 2_500;

/** Short, because a non-waiting call waits for the answer. */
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
