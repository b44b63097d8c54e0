/**
 * Handles locked calls that use a manual transaction without being inside it. The transaction was begun with `startTransaction()`, and is
 * no argument of the locked method. `core/call-tree/manual-transactions.ts` says how the transaction still keeps their locks.
 *
 * Suppose that an interceptor awaits `runner.connect()` and `runner.startTransaction()`, sets `request.manager`, and commits after the
 * route. Once the locked method `sell()` has queried through `request.manager`, its lock lasts until the transaction ends, with these
 * limits:
 * - If `sell()` sends no query in that transaction, the library overlooks the transaction.
 * - The transaction can't keep the lock under `typeormLock()`, or if `sell()` has `batch` and the transaction holds no lock yet. It also
 *   can't if a guard or helper has begun the transaction, because the async context is lost when that function returns. In these cases, the
 *   writes of `sell()` are rejected.
 * - With `transaction: true`, `sell()` gets a separate transaction. That transaction can't see the writes through `request.manager`, and
 *   its rollback doesn't undo them.
 * - Until its first `await`, a function shares its caller's context. So without `await runner.connect()`, the calling code could count as
 *   part of the transaction, and a second `sell()` from there would reuse the lock instead of waiting.
 * - The runner's commit doesn't wait for an un-awaited `sell()`.
 */
import { callsAround, type HoldingCall } from '../../../core/call/holding-call.js';
import { currentFrame, nodesOf } from '../../../core/call-tree/frames.js';
import { isManualNode, manualNodesAround } from '../../../core/call-tree/manual-transactions.js';
import { levelsAround, type Transaction } from '../../../transactions/state/transaction.js';

/** For each manual transaction, the calls that have used it from outside. A call has a promise here while its queries must still wait. */
const users = new WeakMap<Transaction, WeakMap<HoldingCall, Promise<unknown> | undefined>>();

/**
 * Makes the transaction keep the locks of these calls, if it can. Returns a promise if the calls' query must wait for that.
 *
 * @param calls - the running calls that took their locks after the transaction began
 */
export function keepLocksOf(
  calls: readonly HoldingCall[],
  transaction: Transaction,
): Promise<unknown> | undefined {
  const waits = calls.flatMap((call) => {
    const known = users.get(transaction);
    return (known?.has(call) === true ? known.get(call) : keep(call, transaction)) ?? [];
  });
  return waits.length === 0 ? undefined : Promise.all(waits);
}

/** Filters `calls` to those that the running code had entered before it entered the transaction. */
export function callsOutside(
  transaction: Transaction,
  calls: readonly HoldingCall[],
): readonly HoldingCall[] {
  const entry = levelsAround().findLast((frame) => frame.transaction === transaction);
  const outside = nodesOf(entry?.outer);
  return calls.filter((call) => outside.includes(call));
}

function keep(call: HoldingCall, transaction: Transaction): Promise<unknown> | undefined {
  const manualNode = manualNodesAround(currentFrame()).find((each) => each.transaction === transaction);
  const kept = call.holds.flatMap(
    (hold) => manualNode?.keep(call, hold, call.options.whenLost === 'throw') ?? [],
  );
  if (kept.length === 0 || !transaction.isOpen) return undefined;
  const known = users.get(transaction) ?? new WeakMap<HoldingCall, Promise<unknown> | undefined>();
  const keeping = Promise.all(kept).then(() => known.has(call) && known.set(call, undefined));
  users.set(transaction, known.set(call, keeping));
  return keeping;
}

/** Whether the running code is inside a call that has used this manual transaction from outside. That call may have ended. */
export function isUsedAround(transaction: Transaction): boolean {
  const known = users.get(transaction);
  return known !== undefined && callsAround().some((call) => known.has(call));
}

/**
 * Called when the running code rolls the transaction back itself. That code's later queries must not count as late work of the transaction.
 */
export function forgetUsersAround(transaction: Transaction): void {
  const known = users.get(transaction);
  if (known !== undefined) for (const call of callsAround()) known.delete(call);
}

/** A manual transaction that keeps keys which the running calls have borrowed. */
export interface KeyOwner {
  readonly transaction: Transaction;
  readonly keys: readonly string[];
  /** Whether the running calls certainly belong to that transaction. False if its node may have leaked into their async context. */
  readonly isCertainOwner: boolean;
}

/**
 * Finds the innermost manual transaction around the running code that keeps one of the code's keys. The query's `own` transaction is
 * skipped. Every open manual-transaction node counts here, even one that is not certain.
 */
export function keyOwnerAround(source: object, own: Transaction | undefined): KeyOwner | undefined {
  const holds = callsAround().flatMap((call) => (call.isHolding ? call.holds : []));
  for (const manualNode of nodesOf(currentFrame()).filter(isManualNode)) {
    const transaction = manualNode.transaction as Transaction;
    if (
      manualNode.source !== source ||
      manualNode.isOver ||
      transaction === own ||
      transaction.frame !== undefined
    )
      continue;
    const keys = holds
      .filter((hold) => manualNode.lenderOf(hold)?.keeping !== undefined)
      .map(({ granted }) => granted.key);
    if (keys.length > 0)
      return { transaction, keys, isCertainOwner: manualNode.isCertain || isUsedAround(transaction) };
  }
  return undefined;
}
