import { sharedByCopies } from '../contracts/shared-by-copies.js';
import type { Level } from './level.js';
import type { Transaction } from './transaction.js';

/** An open transaction, and the savepoint in it that was begun by hand. */
export interface Carried {
  readonly transaction: Transaction;
  readonly savepoint?: Level;
}

/** The query runners and managers of transactions. One that was begun by hand has no frame, so only they show it. */
export const carriers = sharedByCopies('carriers', () => new WeakMap<object, Carried>());

/** The level of a query through a carrier. */
export function levelOf({ transaction, savepoint }: Carried): Level {
  const { level } = transaction;
  return savepoint === undefined || level.isInside(savepoint) || level.host?.isInside(savepoint) === true
    ? level
    : savepoint;
}

/** The open transaction that a locked method is given as an argument. */
export function carriedBy(args: readonly unknown[]): Carried | undefined {
  for (const arg of args) {
    const carried = typeof arg === 'object' && arg !== null ? carriers.get(arg) : undefined;
    if (carried?.transaction.isOpen === true) return carried;
  }
  return undefined;
}
