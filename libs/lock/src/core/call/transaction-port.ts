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
   * Runs `start` inside the transaction that the call was given as an argument, such as a `tx` or entity manager. Without such an argument,
   * `start` runs in the current context. Never begins a transaction.
   *
   * @param isTransactional - whether the call wants a transaction. If the manager is only a property of an argument, as in `addItem({
   *   manager }, id)`, only a call that wants a transaction joins it.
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

/** Hooks through which the adapter of an ORM prepares its transaction for the locked method that runs in it. */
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
   * Runs the work of a call with `transaction: true`. First begins or joins a transaction, and writes each lock's fencing token, the number
   * by which the database rejects an outdated holder. Commits the transaction if this call began it.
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
  /**
   * Waits for the un-awaited work in the database transaction that the call's lock was taken in, as with `typeormLock()`. If the call has
   * several such transactions, only the first is awaited.
   */
  settle(): Promise<void> | undefined;
  /** Called when the locked method has thrown. Waits for the un-awaited queries that would be rejected after the rollback. */
  beforeRollback(): Promise<unknown> | undefined;
  /** For locks that are transactions, as with `typeormLock()`: commits the transaction of each given lock, in the given order. */
  commit(holds: readonly Hold[]): Promise<void>;
  /**
   * Cleans up after a custom strategy that locks inside a database transaction. Called when that transaction has ended. If it was not
   * committed, this releases the locks that nested calls took inside it. `typeormLock()` does that itself.
   */
  end(): Promise<void> | undefined;
  /** Whether the call's work has sent a write that would be rolled back if the call failed. */
  readonly hasWritten: boolean;
  /**
   * Finds out whether a call's writes were rolled back although the call itself did not roll back. Resolves to `inside` if savepoints
   * inside the call have undone all its writes, and to `around` if an outer transaction undoes them. Use it after the call has committed,
   * or has released its savepoint.
   */
  otherRollback(): Promise<'inside' | 'around' | undefined>;
  /** If the call's lock is a transaction and that transaction has failed: the error that made it fail. */
  readonly failure: Error | undefined;
  /**
   * Returns the error that the call rejects with. If a lost lock has certainly rolled back all the call's work, the `LockLostError` says so
   * (`isRolledBack`).
   */
  explain(error: unknown): unknown;
}

/** The name of the data source that the option `transaction` names. Undefined for the default data source. */
export function dataSourceOf({ transaction }: ResolvedLockOptions): string | undefined {
  return typeof transaction === 'string' ? transaction : undefined;
}

/**
 * Whether a call sets `transaction: false` without being forced to. Only one case forces it: the module's defaults ask for a transaction,
 * and the call has `whenUnavailable: 'run'`, which can't be combined with a transaction.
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
