/**
 * Locked calls that use a transaction without being inside it: it was begun by hand, and is no argument of their method.
 * `core/tree/manual-transactions.ts` says how it keeps their locks all the same.
 */
import { callsAround, type HoldingCall } from '../../../core/calls/calls-around.js';
import { currentFrame, nodesOf } from '../../../core/tree/frames.js';
import { marksAround, type Mark } from '../../../core/tree/manual-transactions.js';
import { levelsAround, type Transaction } from '../../../transactions/transaction.js';

/** The open transactions that keep such locks. Per call that has used one: resolves when its queries may run, and is undefined then. */
const keepers = new Map<Transaction, WeakMap<HoldingCall, Promise<unknown> | undefined>>();

/**
 * Makes the transaction keep the locks of these calls, or warns. Returns a promise if their query must wait for that.
 *
 * @param calls - the running calls that took their locks after its begin
 */
export function keepLocksOf(
  calls: readonly HoldingCall[],
  transaction: Transaction,
): Promise<unknown> | undefined {
  const waits = calls.flatMap((call) => {
    const users = keepers.get(transaction);
    return (users?.has(call) === true ? users.get(call) : keep(call, transaction)) ?? [];
  });
  return waits.length === 0 ? undefined : Promise.all(waits);
}

/** Those of the calls that the running code has entered before it entered the transaction. */
export function callsOutside(
  transaction: Transaction,
  calls: readonly HoldingCall[],
): readonly HoldingCall[] {
  const entry = levelsAround().findLast((frame) => frame.transaction === transaction);
  const outside = nodesOf(entry?.outer);
  return calls.filter((call) => outside.includes(call));
}

function keep(call: HoldingCall, transaction: Transaction): Promise<unknown> | undefined {
  const mark = marksAround(currentFrame()).find((each) => each.transaction === transaction);
  const kept = call.holds.flatMap((hold) => mark?.keep(call, hold, call.options.whenLost === 'throw') ?? []);
  if (kept.length < call.holds.length) {
    transaction.link.source?.warnOnce(
      `${call.label} uses a transaction that was begun by hand before its lock, and may release the lock before the commit. ` +
        'Pass the query runner or its manager as an argument of the locked method, use dataSource.transaction(), or take the lock first.',
    );
  }
  if (kept.length === 0 || !transaction.isOpen) return undefined;
  const users = keepers.get(transaction) ?? new WeakMap<HoldingCall, Promise<unknown> | undefined>();
  if (!keepers.has(transaction)) transaction.onEnd(() => void keepers.delete(transaction));
  const keeping = Promise.all(kept).then(() => users.set(call, undefined));
  keepers.set(transaction, users.set(call, keeping));
  return keeping;
}

export function hasKeepers(): boolean {
  return keepers.size > 0;
}

/** A transaction that keeps keys which the running calls have borrowed. */
export interface Keeper {
  readonly transaction: Transaction;
  readonly keys: readonly string[];
  /** Whether one of those calls has used it. Otherwise they may only have got its mark by accident. */
  readonly isUsed: boolean;
}

export function keeperAround(source: object): Keeper | undefined {
  const mark = marksAround(currentFrame()).find((each) => each.source === source);
  const transaction = mark?.transaction as Transaction | undefined;
  const users = transaction && keepers.get(transaction);
  if (mark === undefined || transaction === undefined || users === undefined) return undefined;
  const calls = callsAround().filter(({ isHolding }) => isHolding);
  const keys = calls.flatMap((call) => borrowedKeys(call, mark));
  return keys.length === 0 ? undefined : { transaction, keys, isUsed: calls.some((call) => users.has(call)) };
}

function borrowedKeys({ holds }: HoldingCall, mark: Mark): readonly string[] {
  return holds.filter((hold) => mark.lenderOf(hold)?.keeping !== undefined).map(({ granted }) => granted.key);
}
