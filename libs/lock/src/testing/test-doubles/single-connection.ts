/**
 * The transactions of calls in a test whose queries all use one connection. Every query joins the open transaction by itself. For the
 * same reason, calls take **turns**: one transaction at a time, and inside it one savepoint at a time. Otherwise a rollback would undo
 * another call's writes.
 *
 * Inside a transaction that the test begins, all queries share one connection too, and nothing is committed. So tests of parallel calls, or
 * of `typeormLock()`, must empty their tables instead.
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

/** How long a call waits for its turn. The default `waitTime` of `typeormTransactions()`. */
const MAX_WAIT_MS = 15_000;

/** How long a lenient call waits for one other transaction. Well below the time limit of a test. */
const MAX_LENIENT_WAIT_MS = 1_000;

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
export class SingleConnection {
  private readonly root: Level = { turns: new FifoMutex(), isOver: false, begun: 0 };
  private readonly current = new AsyncLocalStorage<Level>();
  /** Makes a call from `outsideLocks` wait for a transaction of its own. It works only while it has this reference. */
  readonly context = addContext({ leave: (work) => this.current.run(this.root, work) });

  /**
   * @param name - for messages
   * @param begin - makes a savepoint if a transaction is open
   */
  constructor(
    private readonly name: string,
    private readonly begin: () => Promise<OpenLevel>,
  ) {}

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
      // SQLite itself rolls back after some errors.
      await transaction.rollBack().catch(() => undefined);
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
