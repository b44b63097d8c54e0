/**
 * Decides which open transaction a locked call joins. That may be one that is passed as an argument, one that the ORM reports as current,
 * or one that the library's async context shows.
 */
import type { LockDefaults } from '../contracts/options/lock-options.js';
import type { LockTransactions } from '../contracts/lock-transactions.js';
import type { HoldingCall } from '../core/call/holding-call.js';
import type { CallTransactions, Coordinator } from '../core/call/transaction-port.js';
import type { CallSpec } from '../core/call/call-spec.js';
import { currentFrame, runAt } from '../core/call-tree/frames.js';
import { ambientTransactionRunner } from '../core/context/ambient-contexts.js';
import { findHandleTarget, findFailedTransaction, levelOf, type HandleTarget } from './handle-registry.js';
import { findNestedHandles } from './handles-in-arguments.js';
import { isLevelFrame } from './state/transaction.js';
import { TransactionsOfCall } from './call-transactions.js';
import { refusalInUntracked } from './guards/untracked-transactions.js';

/** The entry point through which the locked calls of one application find, join and begin database transactions. */
export class TransactionCoordinator implements Coordinator {
  /**
   * Creates the coordinator of one application's transactions.
   *
   * @param configured - the option `transactions` of `LockModule.forRoot`, which runs the calls with `transaction: true`
   */
  constructor(
    private readonly configured?: LockTransactions,
    private readonly isOpenTransaction: (arg: unknown) => boolean = () => false,
  ) {}

  isActive(dataSource?: string): boolean {
    return this.configured?.isActive(dataSource) === true;
  }

  isGivenTransaction({ args }: CallSpec): boolean {
    return (
      (args !== undefined && findHandleTarget(args) !== undefined) ||
      ambientTransactionRunner(args) !== undefined
    );
  }

  place<T>(
    call: CallSpec,
    start: () => Promise<T>,
    isTransactional: (call: CallSpec) => boolean,
    defaults?: LockDefaults,
  ): Promise<T> {
    // Rejects a call with `transaction: true` if its argument is a transaction that the library has rolled back. The application doesn't
    // know of that rollback yet. Without this check, the call would begin a new transaction, and store its part of the work although the
    // rest is lost.
    const failed = call.args && findFailedTransaction(call.args);
    if (failed !== undefined && isTransactional(call)) return Promise.reject(failed.refusal());
    const mayBeUnseen = call.args?.some(this.isOpenTransaction) === true;
    const found = { isEvent: call.eventSource !== undefined, mayBeUnseen };
    const placement = ambientTransactionRunner(call.args, found);
    const checked = (): Promise<T> => {
      const refusal = found.mayBeUnseen ? refusalInUntracked(call, defaults) : undefined;
      return refusal === undefined ? start() : Promise.reject(refusal);
    };
    const placed = placement === undefined ? checked : (): Promise<T> => placement(checked);
    return enterAll(givenTo(call, isTransactional), placed);
  }

  findTransactionByHandle(values: readonly unknown[]): object | undefined {
    return findHandleTarget(values)?.transaction;
  }

  placeInPool(dataSource?: string): object | undefined {
    return this.configured?.placeInPool?.(dataSource);
  }

  transactionsOf(call: HoldingCall): CallTransactions {
    return new TransactionsOfCall(call, this.configured);
  }
}

function givenTo(call: CallSpec, isTransactional: (call: CallSpec) => boolean): readonly HandleTarget[] {
  const { args = [], eventSource, batch } = call;
  const target = findHandleTarget(args);
  if (target !== undefined) return [target];
  // Looks for a transaction inside an argument, as in `{ manager }`. Two kinds of call never join such a transaction:
  // - an event handler, because the code that emits the event doesn't wait for it;
  // - a call with the option `batch`, because it runs once for several callers.
  if (eventSource !== undefined || batch !== undefined) return [];
  const inside = findNestedHandles(args);
  return inside.length > 0 && isTransactional(call) ? inside : [];
}

function enterAll<T>(given: readonly HandleTarget[], start: () => Promise<T>): Promise<T> {
  const target = given.at(0);
  if (target === undefined) return outsideSuspended(start);
  return target.transaction.enter(() => enterAll(given.slice(1), start), false, levelOf(target));
}

/**
 * Starts a locked call, and keeps it out of a transaction that `typeorm-transactional` has suspended.
 *
 * For `Propagation.NOT_SUPPORTED`, that package begins a transaction, but runs the method outside it. The library can detect this only one
 * microtask after the transaction has begun, so the call waits that long.
 */
function outsideSuspended<T>(start: () => Promise<T>): Promise<T> {
  const frame = currentFrame();
  if (frame === undefined || !isLevelFrame(frame) || !frame.isEntry) return start();
  const { link } = frame.transaction;
  if (link.isSuspended === undefined) return start();
  return Promise.resolve().then(() =>
    link.isSuspended?.() === true ? runAt(frame.outer, () => outsideSuspended(start)) : start(),
  );
}
