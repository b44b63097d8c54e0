/**
 * `typeormTransactions()` on SQLite, for tests. Production refuses SQLite, because servers can't share its locks. `TestLocks` need
 * no lock table and no fence, so a plain transaction is enough.
 *
 * Rollbacks and savepoints work, but TypeORM has only one connection to SQLite:
 * - A second call fails with `LockUnavailableError` after 15 seconds, whatever its key. It keeps its lock meanwhile, so the two deadlock
 *   if the running call makes a nested call for that key.
 * - With `typeormLock()`, a call waits only one second. It then warns, and runs inside the other call's transaction. With `transaction:
 *   true`, it gets the full wait.
 * - Unrelated queries run in the open transaction, and see its uncommitted rows.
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

/** By data source, because several applications of a test may have the same. */
const connections = new WeakMap<SqliteSource, SingleConnection>();

async function begin(source: SqliteSource): Promise<OpenLevel> {
  const runner = source.createQueryRunner();
  await runner.startTransaction();
  return { commit: () => runner.commitTransaction(), rollBack: () => runner.rollbackTransaction() };
}

/** The configured transactions, except on SQLite and in a transaction that the test begins. */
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

/** Lets the transactions of `typeormLock()` work on SQLite. Its calls of different keys must not block each other for good. */
export function lenientOnSqlite(transactions: LockTransactions): LockTransactions {
  return new SqliteTransactions(transactions, true);
}

/** Lets the `transactions` of an application work on SQLite, if they are TypeORM's. Those of Prisma and Drizzle accept SQLite and mocks. */
export function allowingSqlite(factory: LockTransactionsFactory): LockTransactionsFactory {
  return (nest) => {
    const configured = factory(nest);
    configured?.allowTestClients?.();
    return configured?.typeormSourceOf === undefined ? configured : new SqliteTransactions(configured);
  };
}
