/**
 * The interfaces through which a locked call begins and ends transactions. `transactions/` implements them. A call can have a transaction
 * in two ways:
 *
 * - **`transaction: true`**: the lock is taken first. Then a transaction begins, and is **fenced**: it stores the lock's fencing token, so
 *   that the database rejects the transaction if a later holder has written already. There is no fence if the strategy has no tokens, as
 *   `quorumLock()`, or if they count in one process only, as with `memoryLock()`.
 * - **The lock is a transaction**, as with `typeormLock()`: its lease has a `transaction`, which the release ends.
 *
 * Inside another transaction of its data source, the call joins that outer transaction. The call's writes are then undone if the call
 * throws, and are otherwise committed with the outer transaction. Read `runFenced` for the first way, and `runInLock`, `settle` and
 * `commit` for the second.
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

/** Finds and begins transactions for the locked calls of one application. */
export interface Coordinator {
  /**
   * Whether the running code is inside an open transaction of the named data source, or of the default data source if none is named. Always
   * false if the module has no `transactions` option.
   */
  isActive(dataSource?: string): boolean;
  /**
   * Whether a call belongs to a transaction that the library's async context doesn't show, because the transaction is passed as an argument
   * or kept in an ORM's own async context.
   */
  isGivenTransaction(call: CallSpec): boolean;
  /**
   * Runs `start` inside the transaction whose `tx` or entity manager the call has as an argument. Without such an argument, `start` runs in
   * the current context. Never begins a transaction.
   *
   * @param isTransactional - called if the manager is only a property of an argument, as in `addItem({ manager }, id)`. Only a
   *   transactional call joins the transaction then.
   */
  place<T>(
    call: CallSpec,
    start: () => Promise<T>,
    isTransactional: (call: CallSpec) => boolean,
    defaults?: LockDefaults,
  ): Promise<T>;
  /** The open transaction whose `tx` or entity manager is one of the values. */
  findTransactionByHandle(values: readonly unknown[]): object | undefined;
  /**
   * Takes a position in the queue for a pooled connection. Called before a call waits for its locks, so that the time spent waiting for the
   * locks also counts as waiting for a connection.
   */
  placeInPool(dataSource?: string): object | undefined;
  transactionsOf(call: HoldingCall): CallTransactions;
}

/** What the data layer of a transaction does for the method that runs in it. */
export interface MethodHooks {
  /**
   * Called just before the locked method runs, once the call has written its fencing tokens, and no longer waits for parallel nested calls
   * with the same key.
   */
  beforeMethod?(): Promise<void> | undefined;
}

/** Runs, commits and rolls back the transactions of one locked call. */
export interface CallTransactions {
  /**
   * For `transaction: true`: begins or joins a transaction, writes the fencing tokens, and runs the work. Commits the transaction if this
   * call began it.
   */
  runFenced<T>(work: (layer?: MethodHooks) => Promise<T>): Promise<T>;
  /** For a lock that is a transaction, as with `typeormLock()`: runs work in that transaction. Call it inside `lease.transaction.run()`. */
  runInLock<T>(hold: Hold, work: () => Promise<T>): Promise<T>;
  /** The hooks of the transaction that one of the call's locks has begun or joined, as with `typeormLock()`. */
  readonly hooks: MethodHooks | undefined;
  /**
   * Called when a nested call has finished waiting for parallel calls with the same key. If the call fails later, only the writes from this
   * point on are undone, and not those that the other calls made while this call waited.
   */
  noteTurns(): Promise<void> | undefined;
  /** For locks that are transactions: waits for the un-awaited work in the first of those transactions. */
  settle(): Promise<void> | undefined;
  /** Called when the locked method has thrown. Waits for the un-awaited queries that would be rejected after the rollback. */
  beforeRollback(): Promise<unknown> | undefined;
  /** For locks that are transactions, as with `typeormLock()`: commits the transaction of each given lock, in the given order. */
  commit(holds: readonly Hold[]): Promise<void>;
  /**
   * Called after the transactions of the call's locks have ended. If the transaction of a custom strategy was not committed, this releases
   * the locks that nested calls took inside it. A transaction of `typeormLock()` releases such locks itself.
   */
  end(): Promise<void> | undefined;
  /** Whether the call's work has sent a write that would be rolled back if the call failed. */
  readonly hasWritten: boolean;
  /**
   * For a call that has committed or released its savepoint: finds out whether another rollback undid the call's writes anyway. Resolves to
   * `inside` if savepoints inside the call have undone all its writes, and to `around` if the outer transaction undoes them.
   */
  otherRollback(): Promise<'inside' | 'around' | undefined>;
  /** If the call's lock is a transaction and that transaction has failed: the error that made it fail. */
  readonly failure: Error | undefined;
  /** Returns the error that the caller gets. The error of a lost lock is extended if all the call's work was certainly rolled back. */
  explain(error: unknown): unknown;
}

/** The name of the data source that the option `transaction` names. Undefined for the default data source. */
export function dataSourceOf({ transaction }: ResolvedLockOptions): string | undefined {
  return typeof transaction === 'string' ? transaction : undefined;
}

/**
 * Whether a call has `transaction: false` without needing it. The one case that needs it is `whenUnavailable: 'run'` in a module whose
 * defaults ask for a transaction.
 */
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
