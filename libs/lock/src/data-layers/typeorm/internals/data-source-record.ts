import { processGlobal } from '../../../utils/process-global.js';
import { runAt } from '../../../core/call-tree/frames.js';
import type { SqlFamily } from '../../../sql/statements.js';
import { TransactionSource, type Wording } from '../../../transactions/state/transaction-source.js';
import type { Level } from '../../../transactions/state/level.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import { nextRequestOf, poolQueueOf, poolSizeOf, runsQuery, waitsForPool } from './pools.js';
import { familyOf, type Runner, type Source } from './private-members.js';

/** The async context in which another library keeps the manager of its transaction. */
export interface ManagerContext {
  /** The manager that the running code gets from that library. */
  manager(): unknown;
  /** If that library has just begun the transaction of this manager: a function that makes its commit hooks wait for the real commit. */
  hooksOf?(manager: object): (() => void) | undefined;
}

/** A query runner on the connection of a transaction with locks. Its class is in `joining/joined-runner.ts`. */
export interface JoinedRunner extends Runner {
  readonly joinedTransaction: Transaction;
  /** Whether a SELECT builder has made it. It says that it is active, or TypeORM would refuse `pessimistic_write`. */
  isOfSelect: boolean;
  /** The runner that its events name. */
  readonly speaker: Runner;
  /** Sends a query without waiting for the connection. */
  sendNow(sql: string): Promise<unknown>;
  /** The same, through the application's wrappers. */
  sendWrapped(sql: string): Promise<unknown>;
  /** Begins a savepoint. Resolves to undefined if the transaction has ended first. */
  begin(isolation: unknown, isManual: boolean): Promise<Level | undefined>;
  /** Runs a `save()` or `remove()` that uses this runner. */
  persist<T>(work: () => Promise<T>): Promise<T>;
}

export function isJoined(runner: Runner | undefined): runner is JoinedRunner {
  return runner !== undefined && 'joinedTransaction' in runner;
}

/** @param isMain - whether it is the one runner of a lock's transaction that subscribers see */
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
  /** Whether `patches.ts` has changed it. The patches of shared classes leave other data sources alone. */
  isPatched = false;
  /** Whether an application with `integrations: { typeorm: false }` provides it. Other applications then don't patch it at its use. */
  isSwitchedOff = false;
  /** Whether another global module provides a second data source under the same name. */
  hasNamesake = false;
  /** Its `createQueryRunner` without the wrappers that have come after the start. */
  earlyCreateRunner: Source['createQueryRunner'] | undefined;
  /** Set once `typeormLock()` or `typeormTransactions()` uses it. Until then, no query joins a lock's transaction. */
  createJoinedRunner: JoinedRunnerFactory | undefined;
  /** What the database answered to `ASK_ISOLATION`. */
  defaultIsolation: unknown;
  /** That of `@nestjs-cls/transactional`, if a host has an adapter for this data source. */
  hostContext: ManagerContext | undefined;
  /** That of `typeorm-transactional`, if the data source is registered there. */
  transactionalContext: ManagerContext | undefined;
  /** Whether a wrapper of the application has begun to connect the latest runner of {@link createOwnRunner}. */
  private connectsNewRunners = false;

  constructor(readonly dataSource: Source) {
    super();
    this.family = familyOf(dataSource);
    this.pool.live = {
      size: () => poolSizeOf(dataSource),
      hasQueue: () => poolQueueOf(dataSource) !== undefined,
      runsQuery: () => runsQuery(dataSource),
      nextRequest: () => nextRequestOf(dataSource),
    };
  }

  /** Creates a runner for the library's own statements, which belong to no tenant. */
  createLibraryRunner(): Runner {
    const { dataSource, earlyCreateRunner = dataSource.createQueryRunner } = this;
    return runAt(undefined, () => earlyCreateRunner.call(dataSource));
  }

  /** Creates a query runner as the application does, with a connection of its own also inside a lock's transaction. */
  createOwnRunner(): Runner {
    const runner = runAt(undefined, () => this.dataSource.createQueryRunner());
    this.connectsNewRunners = waitsForPool(Object(runner) as Runner);
    return runner;
  }

  /** A runner that only shows what the application's wrappers make of a new one. Undefined if it is known to cost a connection. */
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
