/**
 * Decides whether a call commits although its method has thrown, as the option `noRollbackFor` asks.
 *
 * A `LockError` always rolls back, because it comes from a nested call or a rejected query, in the middle of the method's work. The option
 * `notFound` of `typeormLock()` replaces the `LockError` for a missing row with an application's error, such as a `NotFoundException`. Such
 * a **miss** rolls back too. Otherwise a transfer to a missing account would commit its debit.
 *
 * `notFound` may return a constant, which a login also throws for a wrong password. So misses are numbered, and a constant counts as a miss
 * only for the methods that were running when `notFound` returned it. The async context can't tell which of those methods has met the
 * missing row, because the error may reach a method through `outsideLocks()` or a shared promise.
 */
import { processGlobal } from '../../utils/process-global.js';
import { LockError } from '../lock-error.js';
import type { LockOptions } from './lock-options.js';

interface Miss {
  /** The number of the error's latest miss. */
  readonly number: number;
  /** Whether `notFound` returns this very object again. Undefined until that is known. */
  isConstant: boolean | undefined;
  readonly makeAgain: () => unknown;
}

const misses = processGlobal('misses', () => ({ count: 0, byError: new WeakMap<object, Miss>() }));

/**
 * Records an error that `notFound` has returned, and returns that error.
 *
 * @param makeAgain - calls `notFound` once more. That happens only if a method throws this error, lists it in
 *   `noRollbackFor`, and has begun after the miss.
 */
export function noteMiss(error: Error, makeAgain: () => unknown): Error {
  const isConstant = misses.byError.has(error) || undefined;
  misses.byError.set(error, { number: (misses.count += 1), isConstant, makeAgain });
  return error;
}

/** The number of misses so far. Read it before a method begins, and pass it to the functions below as `missesBefore`. */
export function countMisses(): number {
  return misses.count;
}

/** Whether `notFound` has returned this error since the method began. */
export function isNewMiss(error: unknown, missesBefore: number): boolean {
  return (misses.byError.get(error as object)?.number ?? 0) > missesBefore;
}

/** Whether `notFound` is known to return this very object again. */
export function isConstantOfMisses(error: unknown): boolean {
  return misses.byError.get(error as object)?.isConstant === true;
}

/** Whether `notFound` has made this error for one missing row. The method may have got it from a cached promise, long after the miss. */
function isMadeForMiss(error: unknown): boolean {
  const miss = misses.byError.get(error as object);
  return miss !== undefined && !(miss.isConstant ??= miss.makeAgain() === error);
}

export function isListed(error: unknown, { noRollbackFor }: Pick<LockOptions, 'noRollbackFor'>): boolean {
  return noRollbackFor?.some((type) => error instanceof type) === true;
}

export function keepsWrites(
  error: unknown,
  options: Pick<LockOptions, 'noRollbackFor'>,
  missesBefore: number,
): boolean {
  if (!isListed(error, options) || error instanceof LockError) return false;
  return !isNewMiss(error, missesBefore) && !isMadeForMiss(error);
}
