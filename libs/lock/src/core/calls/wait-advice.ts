/** Finds the cause of a long wait that lies with the waiters themselves: they keep the connections that the holder needs. */
import type { Frame } from '../tree/frames.js';
import { marksAround } from '../tree/manual-transactions.js';
import { scopeAround, type TransactionScope } from '../tree/transaction-scope.js';

/** The transactions whose connections a call keeps while it waits at a frame. */
export function transactionsAround(frame: Frame | undefined): readonly TransactionScope[] {
  const scope = frame && scopeAround(frame)?.transaction;
  const manual = marksAround(frame).map(({ transaction }) => transaction);
  return scope === undefined ? manual : [scope, ...manual];
}

/** @param since - when the wait began, by `performance.now()` */
export function adviceOnPool(frame: Frame | undefined, since: number): string | undefined {
  return transactionsAround(frame)
    .map((transaction) => transaction.adviceSince(since))
    .find((advice) => advice !== undefined);
}
