/**
 * Keeps a method's lock until the commit of a **manual transaction**, which is one that the application has begun with
 * `startTransaction()`. This file is for methods that send queries in such a transaction without getting it as an argument.
 * `core/call-tree/manual-transactions.ts` says how the lock is kept.
 *
 * Example: an interceptor awaits `runner.connect()` and `runner.startTransaction()`, sets `request.manager`, and commits after the route.
 * Once the locked method `sell()` has queried through `request.manager`, its lock lasts until the transaction ends.
 *
 * The lock can't be kept in these cases, so the writes of `sell()` are rejected:
 * - The lock is a `typeormLock()`.
 * - `sell()` has the option `batch`, and the transaction holds no lock yet.
 * - A guard or helper function has begun the transaction. Its async context is lost when it returns.
 *
 * Further limits:
 * - If `sell()` sends no query in the transaction, its lock is not kept.
 * - With `transaction: true`, `sell()` gets a separate transaction, which neither sees nor undoes the writes through `request.manager`.
 * - The interceptor must await `runner.connect()` first, because a function shares its caller's async context until its first `await`.
 *   Otherwise the caller seems to be inside the transaction, and its second `sell()` would reuse the lock instead of waiting.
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
 * Makes the locks of these calls last until the end of a transaction from `startTransaction()`, if that is possible. Called when the calls
 * send a query in that transaction. Their locks would otherwise be released before the query is committed.
 *
 * @param calls - the running locked calls that took their locks after the transaction began
 * @returns a promise if the query must wait until the transaction has taken over the locks.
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
 * Of the locked `calls`, returns those that were already running when the callback of `transaction()` began. Example: a locked method calls
 * `request.manager.transaction(callback)` inside the application's open transaction. That method returns before the application commits, so
 * the library must keep its lock until then.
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
 * Forgets that the running locked methods have sent queries in this transaction. Called when such a method rolls the transaction back.
 * Otherwise the library would treat the method's later writes as part of the rolled-back transaction, and reject them.
 */
export function forgetUsersAround(transaction: Transaction): void {
  const known = users.get(transaction);
  if (known !== undefined) for (const call of callsAround()) known.delete(call);
}

/**
 * A transaction that the application has begun with `startTransaction()`, and the lock `keys` that stay locked until it ends. Locked
 * methods inside that transaction reuse those locks, because they would otherwise wait for their own transaction.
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
 * Finds an open transaction from `startTransaction()` that keeps one of the running method's lock keys locked until its commit. The
 * method's queries may need the uncommitted writes of that transaction. If there are several in the async context, the innermost one is
 * returned.
 *
 * @param own - the transaction on the query's own connection. It is skipped, because the query sees its writes anyway.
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
