/**
 * `typeormTransactions()` on SQLite, for tests. Production refuses SQLite, because servers can't share its locks. `TestLocks` need
 * no lock table and no fence, so a plain transaction is enough.
 *
 * TypeORM has one connection to SQLite, so every query joins the open transaction by itself. For the same reason, calls take
 * **turns**: one transaction at a time, and inside it one savepoint at a time. Otherwise a rollback would undo another call's writes.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { Logger } from '@nestjs/common';
import { FifoMutex } from '../../contracts/fifo-mutex.js';
import { LockUnavailableError } from '../../contracts/lock-error.js';
import {
  keysOf,
  LockTransactions,
  type LockTransactionsFactory,
  type TransactionRequest,
} from '../../contracts/lock-transactions.js';
import { addContext } from '../../core/tree/ways-out.js';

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

/** How long a call waits for its turn. The default `waitTime` of `typeormTransactions()`. */
const MAX_WAIT_MS = 15_000;

/** How long a call of `typeormLock()` waits for one other transaction. Well below the time limit of a test. */
const PATIENCE_MS = 1_000;

/** The connection, or a transaction or savepoint on it. */
interface Level {
  /** Gives the turn to one of the calls directly inside it. */
  readonly turns: FifoMutex;
  /** Undefined for the connection. */
  readonly outer?: Level;
  isOver: boolean;
  /** How many transactions or savepoints have begun directly inside it. */
  begun: number;
}

/** The one connection of a data source. */
class SqliteConnection {
  private readonly root: Level = { turns: new FifoMutex(), isOver: false, begun: 0 };
  private readonly current = new AsyncLocalStorage<Level>();
  /** Makes a call from `outsideLocks` wait for a transaction of its own. It works only while it has this reference. */
  readonly context = addContext({ leave: (work) => this.current.run(this.root, work) });

  constructor(private readonly source: SqliteSource) {}

  get isActive(): boolean {
    return this.level !== this.root;
  }

  /** The innermost open level around the running code. An un-awaited call can outlive its caller's. */
  private get level(): Level {
    let level = this.current.getStore();
    while (level?.isOver === true) level = level.outer;
    return level ?? this.root;
  }

  /** @param isLenient - whether the work runs without a transaction of its own if another one doesn't end */
  async run<T>(request: TransactionRequest, work: () => Promise<T>, isLenient: boolean): Promise<T> {
    const outer = this.level;
    const { begun } = outer;
    const waitTime = isLenient ? PATIENCE_MS : MAX_WAIT_MS;
    if (!(await outer.turns.enter({ waitTime, signal: request.signal }))) {
      if (!isLenient) throw noTurn(request);
      if (outer.begun !== begun) return this.run(request, work, isLenient);
      warnOfNoTurn(request);
      return work();
    }
    try {
      return await (outer.isOver ? this.run(request, work, isLenient) : this.runIn(outer, request, work));
    } finally {
      outer.turns.leave();
    }
  }

  /** TypeORM makes a savepoint if a transaction is open. */
  private async runIn<T>(outer: Level, { signal }: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const runner = this.source.createQueryRunner();
    const level: Level = { turns: new FifoMutex(), outer, isOver: false, begun: 0 };
    outer.begun += 1;
    await runner.startTransaction();
    try {
      const result = await this.current.run(level, work).finally(() => closeLevel(level));
      signal.throwIfAborted();
      await runner.commitTransaction();
      return result;
    } catch (error) {
      // SQLite itself rolls back after some errors.
      await runner.rollbackTransaction().catch(() => undefined);
      throw error;
    }
  }
}

/** Waits for the calls inside it, because TypeORM ends the newest savepoint first. */
async function closeLevel(level: Level): Promise<void> {
  await level.turns.enter({ waitTime: Infinity });
  level.isOver = true;
  level.turns.leave();
}

function noTurn(request: TransactionRequest): LockUnavailableError {
  return new LockUnavailableError(
    `SQLite runs one transaction at a time, and that of another call did not end within ${MAX_WAIT_MS} ms. ` +
      'Let that call end first, or run this test on the database of production.',
    { key: keysOf(request) },
  );
}

function warnOfNoTurn(request: TransactionRequest): void {
  new Logger('DistributedLock').warn(
    `The call of "${keysOf(request)}" runs without a transaction of its own, because SQLite runs one at a time, and that of ` +
      `another call did not end within ${PATIENCE_MS} ms. Its writes are committed or rolled back with that one.`,
  );
}

/** By data source, because several applications of a test may have the same. */
const connections = new WeakMap<SqliteSource, SqliteConnection>();

/** The configured transactions, except on SQLite. */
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

  private sqliteOf(name: string | undefined): SqliteConnection | undefined {
    const source = this.configured.typeormSourceOf?.(name) as SqliteSource | undefined;
    if (source === undefined || !SQLITE_TYPES.includes(source.options.type)) return undefined;
    if (!connections.has(source)) connections.set(source, new SqliteConnection(source));
    return connections.get(source);
  }
}

/** Lets the transactions of `typeormLock()` work on SQLite. Its calls of different keys must not block each other for good. */
export function lenientOnSqlite(transactions: LockTransactions): LockTransactions {
  return new SqliteTransactions(transactions, true);
}

/** Lets the `transactions` of an application work on SQLite, if they are TypeORM's. */
export function allowingSqlite(factory: LockTransactionsFactory): LockTransactionsFactory {
  return (nest) => {
    const configured = factory(nest);
    return configured?.typeormSourceOf === undefined ? configured : new SqliteTransactions(configured);
  };
}
