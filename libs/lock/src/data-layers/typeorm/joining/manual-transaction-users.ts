/**
 * Handles locked methods that send queries in a **manual transaction**, which is one that the application has begun with
 * `startTransaction()`, although they didn't get that transaction as an argument. `core/call-tree/manual-transactions.ts` says how the
 * transaction still keeps their locks.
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

/**
 * The locked calls whose locks last until the end of a transaction from `startTransaction()`, per transaction. Such a call has sent a query
 * in the transaction without getting it as an argument, for example through `request.manager`.
 *
 * The inner map has a promise while the call's locks are being handed over to the transaction. The call's queries wait for that promise.
 */
const users = new WeakMap<Transaction, WeakMap<HoldingCall, Promise<unknown> | undefined>>();

/**
 * Called when locked calls send a query in a transaction that was begun before them with `startTransaction()`. If possible, their locks
 * then last until that transaction ends. Returns a promise if the query must wait until that is arranged.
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

/**
 * Returns the locked `calls` that surround a callback of this transaction, instead of running inside that callback. Example: a locked
 * method that runs `request.manager.transaction(callback)`. Such a method returns before the transaction commits, so the library must keep
 * its lock until then.
 */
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

/**
 * Whether the running code belongs to a locked call that has sent a query in this transaction. The transaction keeps the locks of such a
 * call until its end. Un-awaited work still belongs to the call after the call has returned.
 */
export function isUsedAround(transaction: Transaction): boolean {
  const known = users.get(transaction);
  return known !== undefined && callsAround().some((call) => known.has(call));
}

/**
 * Called when a locked method rolls back a transaction that it has sent queries in. Removes the record that the method uses this
 * transaction. Otherwise the library would take the method's later writes for part of the rolled-back transaction, and reject them.
 */
export function forgetUsersAround(transaction: Transaction): void {
  const known = users.get(transaction);
  if (known !== undefined) for (const call of callsAround()) known.delete(call);
}

/**
 * A transaction, begun with `startTransaction()`, that keeps these keys locked until its end. The running locked calls share those locks,
 * instead of waiting for them.
 */
export interface KeyOwner {
  readonly transaction: Transaction;
  readonly keys: readonly string[];
  /**
   * True if the running locked calls are known to be inside `transaction`. False if the transaction may have got into their async context
   * by accident. That happens when a helper function calls `startTransaction()` before its first `await`: the code that has called the
   * helper then sees the transaction in its context, too.
   */
  readonly isCertainOwner: boolean;
}

/**
 * Finds an open transaction from `startTransaction()` that already keeps one of the running code's lock keys locked. The code's queries may
 * need that transaction's uncommitted writes.
 *
 * This searches the async context from the inside out, and skips `own`, the transaction on the query's own connection. `isCertainOwner` in
 * the result says whether the code certainly belongs to the transaction that was found.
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
