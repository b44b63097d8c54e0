/**
 * Finds a transaction that is passed to a locked method inside an argument, as in `addItem({ manager }, id)`, so that a call with a
 * transaction can join it.
 *
 * Two kinds of property are searched: the `manager` of a plain object, and properties whose key is a `Symbol`, as in Vendure's
 * `RequestContext`. Code in `outsideLocks()` ignores a transaction that began before that `outsideLocks()`.
 */
import { isProxy } from 'node:util/types';
import { leftLocksAt } from '../core/context/outside-locks.js';
import { findHandleTarget, type HandleTarget } from './handle-registry.js';
import { levelAround, type Transaction } from './state/transaction.js';

/**
 * Finds the open transactions that a method gets inside its arguments, as in `addItem({ manager }, id)`. Returns only the first transaction
 * of each data source.
 */
export function findNestedHandles(args: readonly unknown[]): readonly HandleTarget[] {
  const found: HandleTarget[] = [];
  for (const arg of args) {
    for (const value of valuesOf(arg)) {
      const target = findHandleTarget([value]);
      if (target === undefined || wasLeft(target.transaction)) continue;
      const { source } = target.transaction.link;
      if (!found.some(({ transaction }) => transaction.link.source === source)) found.push(target);
    }
  }
  return found;
}

/** The values of an argument's own symbol properties, and the `manager` of a plain object. Runs no getter, and no trap of a proxy. */
function valuesOf(arg: unknown): readonly unknown[] {
  if (typeof arg !== 'object' || arg === null || isProxy(arg)) return [];
  const names: PropertyKey[] = Object.getOwnPropertySymbols(arg);
  // Read `manager` only from a plain object, such as `{ manager }`. A repository or a service has that property too, but code that passes
  // one doesn't mean to pass its transaction.
  if (Object.hasOwn(arg, 'manager') && isPlain(arg)) names.push('manager');
  return names.map((name): unknown => Object.getOwnPropertyDescriptor(arg, name)?.value);
}

/**
 * Whether the object is a plain one, such as `{ manager }`. This counts the prototypes instead of comparing with `Object.prototype`,
 * because each realm, such as a Jest sandbox, has its own.
 */
function isPlain(object: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(object);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/**
 * Whether a locked call must ignore a transaction that it finds in an argument, as in `{ manager }`. That is so in two cases:
 * - The code runs in an `outsideLocks()` that was called after the transaction began.
 * - The code runs in the newer transaction of another locked call, such as an event handler.
 */
function wasLeft({ begunAt, link }: Transaction): boolean {
  const around = levelAround(link.source);
  return (
    begunAt <= leftLocksAt() || (around?.joinsAllQueries === true && begunAt < around.transaction.begunAt)
  );
}
