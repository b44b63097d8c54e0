import { isProxy } from 'node:util/types';
import { attempt, ownValue } from '../utils/provider-proxies.js';
import { processGlobal } from '../utils/process-global.js';
import { runAt } from '../core/call-tree/frames.js';
import type { Placement } from '../core/context/ambient-contexts.js';
import type { Level } from './state/level.js';
import type { Transaction } from './state/transaction.js';

/** An open transaction, and the savepoint in it that a handle was made for. */
export interface HandleTarget {
  readonly transaction: Transaction;
  readonly savepoint?: Level | undefined;
}

/** As a base class, it makes a subclass add its private fields to the given object. */
const GivenObject = function (object: object): object {
  return object;
} as unknown as new (object: object) => object;

/**
 * A **carrier** is a handle with a hidden field that names its transaction.
 *
 * The field works as a `WeakMap` does, and is as invisible. But a `WeakMap` whose values refer to their keys makes the garbage collector keep
 * them for long, which cost each transaction 15 microseconds.
 */
class Carriers extends GivenObject {
  #carried: HandleTarget | undefined;

  static get(handle: object): HandleTarget | undefined {
    return #carried in handle ? handle.#carried : undefined;
  }

  static set(handle: object, carried: HandleTarget): typeof Carriers {
    (#carried in handle ? handle : new Carriers(handle)).#carried = carried;
    return Carriers;
  }
}

/** The handles of transactions. One that was begun by hand or reported by a hook has no frame, so only they show it. */
export const handleRegistry = processGlobal('carriers', () => Carriers);

/** The level of a query through a handle: its savepoint, unless the running code is further inside. */
export function levelOf({ transaction, savepoint }: HandleTarget): Level {
  const { level } = transaction;
  const own =
    savepoint === undefined || transaction.refusesWrites(savepoint) ? savepoint : savepoint.effective;
  return own === undefined || level.isInside(own) || level.enclosing?.isInside(own) === true ? level : own;
}

/** Runs work in {@link levelOf} a handle, also if it comes from a callback with another async context, such as that of a stream. */
export function runInHandleTarget<T>(carried: HandleTarget, work: () => T): T {
  const { transaction } = carried;
  const level = levelOf(carried);
  if (level === transaction.level || level.isOver) return work();
  const isOutside = transaction.frame === undefined && level.frame !== undefined;
  return isOutside ? runAt(level.frame, work) : transaction.enter(work, false, level);
}

/** How running code gets into {@link levelOf} a handle. Undefined if it is there already, or if that transaction is over. */
export function placeIn(carried: HandleTarget): Placement | undefined {
  const { transaction } = carried;
  const level = levelOf(carried);
  if (level.isOver || transaction.frame?.node === level) return undefined;
  return (work) => transaction.enter(work, false, level);
}

/** The open transaction that a locked method is given as an argument. */
export function findHandleTarget(args: readonly unknown[]): HandleTarget | undefined {
  for (const arg of args) {
    const carried =
      typeof arg === 'object' && arg !== null ? (handleRegistry.get(arg) ?? carriedBehind(arg)) : undefined;
    if (carried?.transaction.isOpen === true) return carried;
  }
  return undefined;
}

/** A transaction among the arguments that the library has rolled back, while the application still takes it for open. */
export function failedAmong(args: readonly unknown[]): Transaction | undefined {
  return args
    .map((arg) =>
      typeof arg === 'object' && arg !== null ? handleRegistry.get(arg)?.transaction : undefined,
    )
    .find(
      (transaction) => transaction?.failure !== undefined && transaction.link.isEndedByApplication === false,
    );
}

/** A manager of TypeORM that is a provider may be a proxy, which lacks the private field. Its runner leads back to the manager itself. */
function carriedBehind(arg: object): HandleTarget | undefined {
  if (!isProxy(arg)) return undefined;
  return attempt(() => {
    const { manager } = Object(ownValue(arg, 'queryRunner')) as { readonly manager?: object };
    return manager && Reflect.getPrototypeOf(manager) === Reflect.getPrototypeOf(arg)
      ? handleRegistry.get(manager)
      : undefined;
  });
}
