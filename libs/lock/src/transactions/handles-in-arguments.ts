/**
 * Finds the transactions that a transactional call is given inside an argument, as in `addItem({ manager }, id)`.
 *
 * The search covers a plain object's `manager`, and properties whose key is a `Symbol`, as in Vendure's `RequestContext`. Inside
 * `outsideLocks()`, such a manager is ignored.
 */
import { isProxy } from 'node:util/types';
import { leftLocksAt } from '../core/context/outside-locks.js';
import { findHandleTarget, type HandleTarget } from './handle-registry.js';
import { levelAround, type Transaction } from './state/transaction.js';

/** The open transactions inside the arguments. For each data source, only the first one counts. */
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
  // A repository or a service has a `manager` too, but passing one doesn't mean to pass its transaction. So only plain objects count.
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
 * Whether a transaction that was found in an argument, as in `{ manager }`, must be ignored, because the running code has left it. Code
 * leaves a transaction through `outsideLocks()`, or through a later call that has its own transaction, such as an event handler.
 */
function wasLeft({ begunAt, link }: Transaction): boolean {
  const around = levelAround(link.source);
  return (
    begunAt <= leftLocksAt() || (around?.joinsAllQueries === true && begunAt < around.transaction.begunAt)
  );
}
