/**
 * Runs the transactions of locked calls in a test whose queries all use one connection, as with SQLite. Every query is then part of
 * whichever transaction is open, so one call's rollback could undo another call's writes.
 *
 * To prevent that, calls take **turns**. Only one call at a time has a transaction. Among the calls nested in it, only one at a time has a
 * savepoint.
 *
 * Calls also take turns if a test wraps everything in a transaction of its own, which is never committed. So tests of parallel calls, or of
 * `typeormLock()`, must not clean up that way. They must empty their tables instead.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { FifoMutex } from '../../utils/fifo-mutex.js';
import { LockUnavailableError } from '../../contracts/lock-error.js';
import { keysOf, type TransactionRequest } from '../../contracts/lock-transactions.js';
import { Logger } from '../../utils/logger.js';
import { addContext } from '../../core/context/ambient-contexts.js';

/** A transaction or savepoint. */
export interface OpenLevel {
  commit(): Promise<void>;
  rollBack(): Promise<void>;
}

/**
 * How long a call waits for other calls' transactions on the single connection to end, before it fails. It equals the default `waitTime` of
 * `typeormTransactions()`.
 */
const MAX_WAIT_MS = 15_000;

/**
 * A shorter wait for other calls' transactions on the test's single connection. It applies to a locked call that may then go on without a
 * transaction of its own, instead of failing (`isLenient`). The time is well below the usual timeout of a test.
 */
const MAX_LENIENT_WAIT_MS = 1_000;

/** One level of nesting on the single connection: the connection itself, a transaction, or a savepoint. */
interface Level {
  /** A mutex that lets only one call at a time open a transaction or savepoint directly inside this one. */
  readonly turns: FifoMutex;
  /** The enclosing savepoint, transaction or connection. Undefined for the connection itself. */
  readonly outer?: Level;
  isOver: boolean;
  /**
   * How many transactions or savepoints have begun directly inside this one. A call whose wait has timed out may check this number: if it
   * has grown, the queue is still moving, so the call waits again.
   */
  begun: number;
}

/** The one connection of a data source. */
export class SingleConnection {
  private readonly root: Level = { turns: new FifoMutex(), isOver: false, begun: 0 };
  private readonly current = new AsyncLocalStorage<Level>();
  /**
   * A hook for `outsideLocks()`. A locked call inside it waits for a transaction of its own, instead of joining its caller's. `addContext`
   * holds hooks weakly, so this field protects the hook from garbage collection.
   */
  readonly context = addContext({ leave: (work) => this.current.run(this.root, work) });

  /**
   * @param name - what error messages call this connection
   * @param begin - begins a transaction, or a savepoint if a transaction is already open
   */
  constructor(
    private readonly name: string,
    private readonly begin: () => Promise<OpenLevel>,
  ) {}

  get isActive(): boolean {
    return this.level !== this.root;
  }

  /**
   * The innermost transaction or savepoint around the running code that is still open, or else the connection. Ended ones are skipped,
   * because a call that is not awaited can outlive its caller's transaction.
   */
  private get level(): Level {
    let level = this.current.getStore();
    while (level?.isOver === true) level = level.outer;
    return level ?? this.root;
  }

  /**
   * Runs the work in a transaction or savepoint, once the other calls at the same depth have ended theirs.
   *
   * @param isLenient - what happens if another call's transaction doesn't end in time. If true, the work runs without a transaction of its
   *   own. If false, the call fails.
   */
  async run<T>(request: TransactionRequest, work: () => Promise<T>, isLenient: boolean): Promise<T> {
    const outer = this.level;
    const { begun } = outer;
    const waitTime = isLenient ? MAX_LENIENT_WAIT_MS : MAX_WAIT_MS;
    if (!(await outer.turns.enter({ waitTime, signal: request.signal }))) {
      if (!isLenient) throw noTurn(request, this.name);
      if (outer.begun !== begun) return this.run(request, work, isLenient);
      warnOfNoTurn(request, this.name);
      return work();
    }
    try {
      return await (outer.isOver ? this.run(request, work, isLenient) : this.runIn(outer, request, work));
    } finally {
      outer.turns.leave();
    }
  }

  private async runIn<T>(outer: Level, { signal }: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const level: Level = { turns: new FifoMutex(), outer, isOver: false, begun: 0 };
    outer.begun += 1;
    const transaction = await this.begin();
    try {
      const result = await this.current.run(level, work).finally(() => closeLevel(level));
      signal.throwIfAborted();
      await transaction.commit();
      return result;
    } catch (error) {
      // An error of the rollback is ignored, because SQLite has already rolled back by itself after some errors.
      await transaction.rollBack().catch(() => undefined);
      throw error;
    }
  }
}

/**
 * Waits for the locked calls that are nested in a transaction or savepoint, and then marks it as ended. The wait is needed because
 * TypeORM's commit always ends the newest savepoint, which could otherwise be a nested call's.
 */
async function closeLevel(level: Level): Promise<void> {
  await level.turns.enter({ waitTime: Infinity });
  level.isOver = true;
  level.turns.leave();
}

function noTurn(request: TransactionRequest, name: string): LockUnavailableError {
  return new LockUnavailableError(
    `${name} runs one transaction at a time, and that of another call did not end within ${MAX_WAIT_MS} ms. ` +
      'Let that call end first, or run this test on the database of production.',
    { key: keysOf(request) },
  );
}

function warnOfNoTurn(request: TransactionRequest, name: string): void {
  new Logger('DistributedLock').warn(
    `The call of "${keysOf(request)}" runs without a transaction of its own, because ${name} runs one at a time, and that of ` +
      `another call did not end within ${MAX_LENIENT_WAIT_MS} ms. Its writes are committed or rolled back with that one.`,
  );
}
