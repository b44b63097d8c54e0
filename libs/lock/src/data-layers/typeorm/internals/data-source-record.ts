/**
 * Defines the state that the library keeps for each TypeORM `DataSource`. That state is in a `WeakMap`, so the application's data source
 * gets no new property.
 */
import { processGlobal } from '../../../utils/process-global.js';
import { runAt } from '../../../core/call-tree/frames.js';
import type { SqlFamily } from '../../../sql/sql-text-analysis.js';
import { TransactionSource, type Wording } from '../../../transactions/state/transaction-source.js';
import type { Level } from '../../../transactions/state/transaction-level.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import { nextRequestOf, poolQueueOf, poolSizeOf, runsQuery, waitsForPool } from './pool-inspection.js';
import { familyOf, type Runner, type Source } from './private-members.js';

/** The async context in which another library, such as `typeorm-transactional`, keeps the `EntityManager` of its current transaction. */
export interface ManagerContext {
  /** Returns the `EntityManager` that `typeorm-transactional`, or a similar package, currently gives to the running code. */
  manager(): unknown;
  /**
   * Returns a function that postpones the commit hooks of `typeorm-transactional`, or a similar package, until the real COMMIT. Inside a
   * locked method, the package's transaction is only a savepoint, so its hooks would otherwise run before anything is stored.
   *
   * Call this right after the transaction's callback has got its `manager`. Returns undefined if the package has not begun that
   * transaction.
   */
  hooksOf?(manager: object): (() => void) | undefined;
}

/** A query runner that has no connection of its own, and sends its queries in a transaction with locks: see `joining/joined-runner.ts`. */
export interface JoinedRunner extends Runner {
  readonly joinedTransaction: Transaction;
  /**
   * Whether a SELECT builder has created this runner for its query. Such a runner reports an active transaction, because TypeORM would
   * otherwise reject `pessimistic_write`.
   */
  isForSelectBuilder: boolean;
  /** The query runner that subscribers get as `event.queryRunner` for the queries of this runner. */
  readonly eventRunner: Runner;
  /** Sends a query at once, without waiting in the transaction's queue. */
  sendNow(sql: string): Promise<unknown>;
  /** Like {@link sendNow}, but the query passes the wrappers that the application has put around `query()`. */
  sendWrapped(sql: string): Promise<unknown>;
  /** Begins a nested transaction on this runner, as a savepoint. Resolves to undefined if the lock's transaction has ended first. */
  begin(isolation: unknown, isManual: boolean): Promise<Level | undefined>;
  /** Runs a `save()` or `remove()` on this runner, and makes sure that nothing of it is committed if it fails halfway. */
  persist<T>(work: () => Promise<T>): Promise<T>;
}

export function isJoined(runner: Runner | undefined): runner is JoinedRunner {
  return runner !== undefined && 'joinedTransaction' in runner;
}

/**
 * Creates a query runner that has no connection of its own, and sends its queries in the given transaction.
 *
 * @param isMain - whether TypeORM's subscribers will get this runner as `event.queryRunner` for the whole transaction. The transaction of a
 *   lock has exactly one such runner.
 */
export type JoinedRunnerFactory = (transaction: Transaction, isMain?: boolean) => JoinedRunner;

const TYPEORM_WORDING: Wording = {
  handle: 'the manager of that transaction',
  manual: 'a query runner',
  useCallback: 'Use dataSource.transaction(…) in place of startTransaction()',
};

/** All that the library remembers of one data source. */
export class DataSourceRecord extends TransactionSource {
  override wording = TYPEORM_WORDING;
  readonly family: SqlFamily | undefined;
  /** Whether `patches.ts` has patched this data source. All data sources share TypeORM's classes, so their patches check this flag. */
  isPatched = false;
  /**
   * Whether an application with `integrations: { typeorm: false }` provides this data source. Other applications in the process then don't
   * patch the data source at its first use.
   */
  isSwitchedOff = false;
  /** Whether another global module provides a second data source under the same name. */
  hasNamesake = false;
  /** The data source's `createQueryRunner` as it was at startup, without the wrappers that the application has added since. */
  earlyCreateRunner: Source['createQueryRunner'] | undefined;
  /**
   * Creates a query runner that shares the connection of a lock's transaction. Undefined until `typeormLock()` or `typeormTransactions()`
   * uses this data source, and until then no query is redirected into such a transaction.
   */
  createJoinedRunner: JoinedRunnerFactory | undefined;
  /** The database's default isolation level, as the response to `ASK_ISOLATION`. Undefined until a check has needed it. */
  defaultIsolation: unknown;
  /** The context of `@nestjs-cls/transactional`, if a `TransactionHost` has an adapter for this data source. */
  hostContext: ManagerContext | undefined;
  /** The context of `typeorm-transactional`, if the data source is registered with that package. */
  transactionalContext: ManagerContext | undefined;
  /**
   * Whether the application has wrapped `createQueryRunner()` so that each new runner takes a connection at once. This is judged by the
   * last runner from {@link createOwnRunner}.
   */
  private connectsNewRunners = false;

  constructor(readonly dataSource: Source) {
    super();
    this.family = familyOf(dataSource);
    this.pool.probe = {
      size: () => poolSizeOf(dataSource),
      hasQueue: () => poolQueueOf(dataSource) !== undefined,
      runsQuery: () => runsQuery(dataSource),
      nextRequest: () => nextRequestOf(dataSource),
    };
  }

  /**
   * Creates a runner for the library's own statements. It skips the wrappers of `createQueryRunner()` that were added after startup. In a
   * multi-tenant application, those may prepare a runner for the current tenant, and these statements belong to no tenant.
   */
  createLibraryRunner(): Runner {
    const { dataSource, earlyCreateRunner = dataSource.createQueryRunner } = this;
    return runAt(undefined, () => earlyCreateRunner.call(dataSource));
  }

  /** Creates a query runner through all wrappers of the application. The runner gets its own connection, even inside a locked call. */
  createOwnRunner(): Runner {
    const runner = runAt(undefined, () => this.dataSource.createQueryRunner());
    this.connectsNewRunners = waitsForPool(Object(runner) as Runner);
    return runner;
  }

  /**
   * Creates a throwaway query runner, to see what the application's wrappers of `createQueryRunner()` do to a new runner. For example, they
   * may put a tenant id into its `data`. Returns undefined if the wrappers are known to connect each runner, because the throwaway runner
   * would then occupy a connection of the pool.
   */
  sampleRunner(): Runner | undefined {
    if (this.connectsNewRunners) return undefined;
    const runner = this.createOwnRunner();
    if (waitsForPool(runner)) {
      const releasing = runAt(undefined, () => runner.connect().finally(() => runner.release()));
      releasing.catch(() => undefined);
    }
    return runner;
  }
}

const records = processGlobal('data-sources', () => new WeakMap<Source, DataSourceRecord>());

export function recordOf(source: Source): DataSourceRecord {
  return records.getOrInsertComputed(source, () => new DataSourceRecord(source));
}
