/**
 * Maps a handle, such as a `tx` or an entity manager, to its transaction and savepoint. So a locked method that gets a handle as an
 * argument can join that transaction, even if the async context doesn't show the transaction.
 */
import { isProxy } from 'node:util/types';
import { attempt, ownValue } from '../utils/provider-proxies.js';
import { processGlobal } from '../utils/process-global.js';
import { runAt } from '../core/call-tree/frames.js';
import type { Placement } from '../core/context/ambient-contexts.js';
import type { Level } from './state/transaction-level.js';
import type { Transaction } from './state/transaction.js';

/** The open transaction that a `tx` or entity manager belongs to, and its savepoint if it was made for one. */
export interface HandleTarget {
  readonly transaction: Transaction;
  readonly savepoint?: Level | undefined;
}

/** A constructor that returns its argument. As a base class, it makes a subclass add its private fields to the given object. */
const GivenObject = function (object: object): object {
  return object;
} as unknown as new (object: object) => object;

/**
 * Maps a `tx` or entity manager (a handle) to its transaction, by adding a private field to that object.
 *
 * This works like a `WeakMap`, and is just as invisible to the application. A real `WeakMap` is slower here, because its values would refer
 * to their keys. The garbage collector keeps such entries for long, which costs each transaction 15 microseconds.
 */
class HandleRegistry extends GivenObject {
  #target: HandleTarget | undefined;

  static get(handle: object): HandleTarget | undefined {
    return #target in handle ? handle.#target : undefined;
  }

  static set(handle: object, target: HandleTarget): typeof HandleRegistry {
    (#target in handle ? handle : new HandleRegistry(handle)).#target = target;
    return HandleRegistry;
  }
}

/**
 * Finds the transaction of a `tx` or entity manager. The library's async context doesn't show a transaction that was begun without a
 * callback, or that an ORM's hook reports, so this is the only way to find those.
 */
export const handleRegistry = processGlobal('carriers', () => HandleRegistry);

/**
 * Finds the transaction or savepoint in which a query on a `tx` or entity manager runs. Normally that is the one that the `tx` belongs to.
 * But if the running code is in a savepoint further inside, the query runs there.
 */
export function levelOf({ transaction, savepoint }: HandleTarget): Level {
  const { level } = transaction;
  const own =
    savepoint === undefined || transaction.refusesWrites(savepoint) ? savepoint : savepoint.effective;
  return own === undefined || level.isInside(own) || level.enclosing?.isInside(own) === true ? level : own;
}

/**
 * Runs work in the transaction or savepoint of a `tx` or entity manager ({@link levelOf}), even if the caller has another async context, as
 * the callback of a stream has.
 */
export function runInHandleTarget<T>(target: HandleTarget, work: () => T): T {
  const { transaction } = target;
  const level = levelOf(target);
  if (level === transaction.level || level.isOver) return work();
  const isOutside = transaction.frame === undefined && level.frame !== undefined;
  return isOutside ? runAt(level.frame, work) : transaction.enter(work, false, level);
}

/**
 * Returns a function that runs work inside the transaction or savepoint that a `tx` or entity manager belongs to ({@link levelOf}). Returns
 * undefined if the running code is inside it already, or if the transaction is over.
 */
export function placeIn(target: HandleTarget): Placement | undefined {
  const { transaction } = target;
  const level = levelOf(target);
  if (level.isOver || transaction.frame?.node === level) return undefined;
  return (work) => transaction.enter(work, false, level);
}

/** The open transaction that a locked method is given as an argument. */
export function findHandleTarget(args: readonly unknown[]): HandleTarget | undefined {
  for (const arg of args) {
    const target =
      typeof arg === 'object' && arg !== null
        ? (handleRegistry.get(arg) ?? targetBehindProxy(arg))
        : undefined;
    if (target?.transaction.isOpen === true) return target;
  }
  return undefined;
}

/** Finds a transaction among the arguments that the library has rolled back, while the application still believes that it is open. */
export function findFailedTransaction(args: readonly unknown[]): Transaction | undefined {
  return args
    .map((arg) =>
      typeof arg === 'object' && arg !== null ? handleRegistry.get(arg)?.transaction : undefined,
    )
    .find(
      (transaction) => transaction?.failure !== undefined && transaction.link.isEndedByApplication === false,
    );
}

/**
 * Finds the transaction of a TypeORM entity manager that is wrapped in a proxy, as an injected one may be. The library stores the
 * transaction in a private field of the real manager, and a proxy doesn't show that field. So the real manager is reached through its query
 * runner.
 */
function targetBehindProxy(arg: object): HandleTarget | undefined {
  if (!isProxy(arg)) return undefined;
  return attempt(() => {
    const { manager } = Object(ownValue(arg, 'queryRunner')) as { readonly manager?: object };
    return manager && Reflect.getPrototypeOf(manager) === Reflect.getPrototypeOf(arg)
      ? handleRegistry.get(manager)
      : undefined;
  });
}
