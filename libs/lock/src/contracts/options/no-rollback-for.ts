/**
 * Decides whether a call commits although its method has thrown, as the option `noRollbackFor` asks.
 *
 * A `LockError` always rolls back, because it comes from a nested call or a rejected query, in the middle of the method's work. The option
 * `notFound` of `typeormLock()` replaces the `LockError` for a missing row with an application's error, such as a `NotFoundException`. Such
 * a **miss** rolls back too. Otherwise a transfer to a missing account would commit its debit.
 *
 * `notFound` may return a constant, which a login also throws for a wrong password. So misses are numbered, and an error counts as a miss
 * only for the methods that were running when `notFound` returned it. The async context can't tell which of those methods has met the
 * missing row, because the error may reach a method through `outsideLocks()` or a shared promise.
 */
import { processGlobal } from '../../utils/process-global.js';
import { LockError } from '../lock-error.js';
import type { LockOptions } from './lock-options.js';

const misses = processGlobal('misses', () => ({
  count: 0,
  /** The number of the latest miss of each error. */
  numbers: new WeakMap<object, number>(),
  reused: new WeakSet<object>(),
}));

/** Records an error that `notFound` has returned, and returns that error. */
export function noteMiss(error: Error): Error {
  if (misses.numbers.has(error)) misses.reused.add(error);
  misses.numbers.set(error, (misses.count += 1));
  return error;
}

/** The number of misses so far. Read it before a method begins, and pass it to the functions below as `missesBefore`. */
export function countMisses(): number {
  return misses.count;
}

/** Whether `notFound` has returned this error since the method began. */
export function isMiss(error: unknown, missesBefore: number): boolean {
  return (misses.numbers.get(error as object) ?? 0) > missesBefore;
}

/** Whether `notFound` has returned this very object more than once. */
export function isReusedForMisses(error: unknown): boolean {
  return misses.reused.has(error as object);
}

export function isListed(error: unknown, { noRollbackFor }: Pick<LockOptions, 'noRollbackFor'>): boolean {
  return noRollbackFor?.some((type) => error instanceof type) === true;
}

/** Whether a call commits although its method has thrown this error. */
export function keepsWrites(
  error: unknown,
  options: Pick<LockOptions, 'noRollbackFor'>,
  missesBefore: number,
): boolean {
  return isListed(error, options) && !(error instanceof LockError) && !isMiss(error, missesBefore);
}
