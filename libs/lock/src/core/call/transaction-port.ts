/**
 * How a call begins and ends transactions. `transactions/` implements both interfaces. A call has a transaction in two ways:
 *
 * - **`transaction: true`**: the lock is taken first. Then a transaction begins, and is **fenced**: it stores the lock's fencing
 *   token, so that the database refuses it if a later holder has written already. There is no fence if the strategy has no
 *   tokens, as `quorumLock()`, or if they count in one process only, as with `memoryLock()`.
 * - **The lock is a transaction**, as with `typeormLock()`: its lease has a `transaction`, which the release ends.
 *
 * Inside another transaction of its data source, the call joins that one. Its work is then undone if it throws, and committed with the
 * outer one. Read `runFenced` for the first way, and `runInLock`, `settle` and `commit` for the second.
 */
import type {
  ApplicationDefaults,
  LockDefaults,
  LockOptions,
  ResolvedLockOptions,
} from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { Hold } from '../call-tree/hold.js';
import type { HoldingCall } from './holding-call.js';
import type { CallSpec } from './call-spec.js';

/** The transactions of one application. */
export interface Coordinator {
  /**
   * Whether the running code is inside an open transaction of a data source, by default of the default one.
   * Always false if the module has no `transactions`.
   */
  isActive(dataSource?: string): boolean;
  /** Whether a call is inside a transaction that has no frame around it: an argument or an ORM's own context shows it. */
  isGivenTransaction(call: CallSpec): boolean;
  /**
   * Runs `start` inside the transaction that the call has as an argument, or else where the running code is. Begins none.
   *
   * @param isTransactional - called if a transaction is only inside an argument, as in `addItem({ manager }, id)`. Only a transactional
   *   call joins that one.
   */
  place<T>(
    call: CallSpec,
    start: () => Promise<T>,
    isTransactional: (call: CallSpec) => boolean,
    defaults?: LockDefaults,
  ): Promise<T>;
  /** The open transaction whose handle is one of the values. */
  carriedBy(values: readonly unknown[]): object | undefined;
  /** Asked before a call waits for its locks, so that this wait also counts as its wait for a connection. */
  placeInPool(dataSource?: string): object | undefined;
  transactionsOf(call: HoldingCall): CallTransactions;
}

/** What the data layer of a transaction does for the method that runs in it. */
export interface MethodHooks {
  /** Called when the call has its fences and its turns, just before its method. */
  beforeMethod?(): Promise<void> | undefined;
}

/** The transactions of one call. */
export interface CallTransactions {
  /** `transaction: true`: begins or joins a transaction, fences it, runs the work, and commits what it has begun. */
  runFenced<T>(work: (layer?: MethodHooks) => Promise<T>): Promise<T>;
  /** Runs work in the transaction that a lock is. Call it inside the `run` of that lease's transaction. */
  runInLock<T>(hold: Hold, work: () => Promise<T>): Promise<T>;
  /** Those of the transaction that one of its locks is, or is in. */
  readonly hooks: MethodHooks | undefined;
  /** Called when the call has got its turns. Makes a later failure undo only what is written from now on, not what others wrote while it waited. */
  noteTurns(): Promise<void> | undefined;
  /** Waits for the un-awaited work in the first transaction that one of its locks is. */
  settle(): Promise<void> | undefined;
  /** Called when its method has thrown. Waits for the un-awaited queries that its rollback would refuse. */
  beforeRollback(): Promise<unknown> | undefined;
  /** Commits the transactions that these locks are, in this order. */
  commit(holds: readonly Hold[]): Promise<void>;
  /**
   * Called after those transactions have ended. Releases the locks that nested calls took inside the transaction of a user's own strategy,
   * if that was not committed. A transaction of `typeormLock()` does so itself.
   */
  end(): Promise<void> | undefined;
  /** Whether its work has sent a write in a transaction that its failure rolls back. */
  readonly hasWritten: boolean;
  /**
   * For a call that has committed, or released its savepoint. Resolves to `inside` if savepoints inside it have undone all rows that it
   * wrote, and to `around` if the transaction around it undoes them.
   */
  otherRollback(): Promise<'inside' | 'around' | undefined>;
  /** Why the transaction that its lock is has failed, if it has. */
  readonly failure: Error | undefined;
  /** The error for the call's caller. That of a lost lock says so if all its work was rolled back for certain. */
  explain(error: unknown): unknown;
}

/** The name of the data source of `transaction`. Undefined for the default one. */
export function dataSourceOf({ transaction }: ResolvedLockOptions): string | undefined {
  return typeof transaction === 'string' ? transaction : undefined;
}

/** Whether a call has `transaction: false`, and doesn't need that to run without its lock under a default of `true`. */
export function isNeedlessOptOut(options: LockOptions, defaults: ApplicationDefaults | undefined): boolean {
  const mayRunUnlocked = (options.whenUnavailable ?? defaults?.whenUnavailable) === 'run';
  return options.transaction === false && !(mayRunUnlocked && Boolean(defaults?.transaction));
}

export function alwaysTransaction(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has transaction: false, but a lock of typeormLock() is always a transaction. For a job or other long ` +
      "work, add a second strategy to LockModule.forRoot: strategies: { jobs: sqlLock({ dataSource: 'default', " +
      "resources: ['job'] }) }. Import sqlLock from 'nestjs-distributed-lock/sql', and begin the key with job:, as in " +
      "'job:report', in every method that takes this lock. See docs/jobs-and-long-work.md. For a short method, remove " +
      'transaction: false instead. If its writes must stay when it throws, list the error in noRollbackFor.',
  );
}
