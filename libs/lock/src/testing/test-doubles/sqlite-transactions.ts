/**
 * Makes `typeormTransactions()` work on SQLite in tests. In production, the library rejects SQLite, because several servers can't share its
 * locks. The in-memory `TestLocks` need no lock table and no check of fencing tokens, so a plain transaction is enough.
 *
 * Rollbacks and savepoints work. But TypeORM has only one connection to SQLite, so while call A has a transaction:
 * - Call B waits for its own transaction, even if it has another lock key. After 15 seconds, B fails with `LockUnavailableError`.
 * - B keeps its lock during that wait. So the two deadlock if A makes a nested call with B's key.
 * - If B uses `typeormLock()` in production and doesn't have `transaction: true`, it waits just one second. It then logs a warning, and
 *   runs inside A's transaction.
 * - Unrelated queries run in A's transaction, and see its uncommitted rows.
 */
import {
  LockTransactions,
  type LockTransactionsFactory,
  type TransactionRequest,
} from '../../contracts/lock-transactions.js';
import { type OpenLevel, SingleConnection } from './single-connection.js';
import { TransactionOfTest } from './test-wrapping-transaction.js';

/** The part of TypeORM's `DataSource` that is used here. That package may not be installed. */
interface SqliteSource {
  readonly options: { readonly type: string };
  createQueryRunner(): {
    startTransaction(): Promise<void>;
    commitTransaction(): Promise<void>;
    rollbackTransaction(): Promise<void>;
  };
}

export const SQLITE_TYPES: readonly string[] = ['sqlite', 'better-sqlite3', 'sqljs'];

/**
 * The queue of transactions for each SQLite data source. It is kept per data source and not per application, because several applications
 * of a test may share a data source.
 */
const connections = new WeakMap<SqliteSource, SingleConnection>();

async function begin(source: SqliteSource): Promise<OpenLevel> {
  const runner = source.createQueryRunner();
  await runner.startTransaction();
  return { commit: () => runner.commitTransaction(), rollBack: () => runner.rollbackTransaction() };
}

/**
 * Wraps the application's `transactions` for tests. It handles two cases itself: a data source on SQLite, and a test that runs inside a
 * transaction of its own. Everything else is delegated.
 */
class SqliteTransactions extends LockTransactions {
  constructor(
    private readonly configured: LockTransactions,
    private readonly isLenient = false,
  ) {
    super();
  }

  override run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    return (
      this.sqliteOf(request.dataSource)?.run(request, work, this.isLenient) ??
      this.runInTest(request, work) ??
      this.configured.run(request, work)
    );
  }

  override isActive(dataSource?: string): boolean {
    return this.sqliteOf(dataSource)?.isActive ?? this.configured.isActive(dataSource);
  }

  override async connect(dataSource?: string): Promise<void> {
    if (this.sqliteOf(dataSource) === undefined) await this.configured.connect?.(dataSource);
  }

  override async close(): Promise<void> {
    await this.configured.close?.();
  }

  private runInTest<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> | undefined {
    const testRunner = this.configured.runnerOfTest?.(request.dataSource);
    if (testRunner === undefined) return undefined;
    // oxlint-disable-next-line no-unsafe-optional-chaining -- a strategy with `runnerOfTest` has this method, too
    const { options } = this.configured.typeormSourceOf?.(request.dataSource) as Pick<
      SqliteSource,
      'options'
    >;
    return TransactionOfTest.of(testRunner, options.type === 'postgres').run(this.configured, request, work);
  }

  private sqliteOf(name: string | undefined): SingleConnection | undefined {
    const source = this.configured.typeormSourceOf?.(name) as SqliteSource | undefined;
    if (source === undefined || !SQLITE_TYPES.includes(source.options.type)) return undefined;
    if (!connections.has(source))
      connections.set(source, new SingleConnection('SQLite', () => begin(source)));
    return connections.get(source);
  }
}

/**
 * Lets the transactions that `typeormLock()` begins work on SQLite in tests. SQLite has only one connection. If another call's transaction
 * occupies it for too long, a call goes on without a transaction of its own. Otherwise calls with different keys could deadlock.
 */
export function lenientOnSqlite(transactions: LockTransactions): LockTransactions {
  return new SqliteTransactions(transactions, true);
}

/**
 * Lets an application's `transactions` work on SQLite in tests. TypeORM's transactions are wrapped for that. Those of Prisma and Drizzle
 * are told to accept SQLite and mocked clients.
 */
export function allowingSqlite(factory: LockTransactionsFactory): LockTransactionsFactory {
  return (nest) => {
    const configured = factory(nest);
    configured?.allowTestClients?.();
    return configured?.typeormSourceOf === undefined ? configured : new SqliteTransactions(configured);
  };
}
