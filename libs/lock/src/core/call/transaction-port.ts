/**
 * The interfaces through which a locked call begins and ends transactions. `transactions/` implements them. A call can have a transaction
 * in two ways:
 *
 * - With `transaction: true`, the lock is taken first, and then a transaction begins. The transaction stores the lock's fencing token, a
 *   number that rises with each holder. The database can then reject the transaction if a later holder has written already.
 * - With a strategy such as `typeormLock()`, the lock is taken inside a transaction. Releasing the lock ends that transaction.
 *
 * No token is stored if the strategy has none, as with `quorumLock()`, or if its tokens are valid in one process only, as with
 * `memoryLock()`.
 *
 * If a transaction of the same data source is open already, the call joins it. The call's writes are undone if the call throws. Otherwise
 * they are committed with that outer transaction.
 *
 * Read `runFenced` for the first way, and `runInLock`, `settle` and `commit` for the second.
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
   * Lets a locked call join a transaction that it got as an argument, such as a `tx` or entity manager: runs `start` inside that
   * transaction. Without such an argument, this just runs `start`. It never begins a transaction.
   *
   * @param isTransactional - tells whether the call wants a transaction. Only such a call also joins a manager that is a property of an
   *   argument, as in `addItem({ manager }, id)`.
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
  /** Called just before the locked method runs. By then the transaction is ready, and the call has finished all waiting for its locks. */
  beforeMethod?(): Promise<void> | undefined;
}

/** Runs, commits and rolls back the transactions of one locked call. */
export interface CallTransactions {
  /**
   * Runs the work of a call with `transaction: true`, in a new transaction or in an outer one. A new transaction is committed afterwards.
   *
   * Before the work, each lock's fencing token is written. That number rises with each holder, so the database can reject an outdated
   * holder.
   */
  runFenced<T>(work: (layer?: MethodHooks) => Promise<T>): Promise<T>;
  /** Runs work in the database transaction in which a lock was taken, as with `typeormLock()`. Call it inside `lease.transaction.run()`. */
  runInLock<T>(hold: Hold, work: () => Promise<T>): Promise<T>;
  /**
   * The ORM's hooks that prepare a transaction for the locked method. Set if a lock was taken inside a transaction, as by `typeormLock()`.
   */
  readonly hooks: MethodHooks | undefined;
  /**
   * Moves the point to which a nested call rolls back if it fails. Called when the call has finished waiting for parallel calls with the
   * same key. Those calls have written in the same transaction meanwhile, and their writes must not be undone.
   */
  noteTurns(): Promise<void> | undefined;
  /**
   * For `typeormLock()`, which locks inside a database transaction: waits for the work that was started in that transaction and not
   * awaited. If the call's locks are in several transactions, this waits only for the first transaction.
   */
  settle(): Promise<void> | undefined;
  /** Called when the locked method has thrown. Waits for the un-awaited queries that would be rejected after the rollback. */
  beforeRollback(): Promise<unknown> | undefined;
  /** Commits the database transactions in which the given locks were taken, as with `typeormLock()`, in the order of the list. */
  commit(holds: readonly Hold[]): Promise<void>;
  /**
   * Called when the database transaction in which a custom strategy took its lock has ended. After a rollback, this releases the locks that
   * nested calls took inside that transaction. `typeormLock()` doesn't need this, because it releases those locks itself.
   */
  end(): Promise<void> | undefined;
  /** Whether the call's work has sent a write that would be rolled back if the call failed. */
  readonly hasWritten: boolean;
  /**
   * Tells whether a call's writes were undone although the call itself did not roll back. Used to warn that `noRollbackFor` had no effect.
   * Resolves to:
   * - `inside` if savepoints inside the call have undone all its writes,
   * - `around` if an outer transaction undoes the writes,
   * - undefined otherwise.
   *
   * Use it after the call has committed, or has released its savepoint.
   */
  otherRollback(): Promise<'inside' | 'around' | undefined>;
  /** With `typeormLock()`, which locks inside a database transaction: the error that made that transaction fail, if it has failed. */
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
 * Whether a call has the option `transaction: false` although it could leave the option out. The option is needed in only one case: the
 * call has `whenUnavailable: 'run'`, which allows no transaction, and must override a module default that asks for one.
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
