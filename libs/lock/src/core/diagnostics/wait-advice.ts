/**
 * Writes the advice in warnings and in a `LockBusyError`. It looks for causes of a long wait that this process can see, and that a longer
 * `waitTime` would not fix, such as a deadlock or an exhausted pool.
 */
import { mayMeanSeconds, type LockDefaults } from '../../contracts/options/lock-options.js';
import { LOCK_ALL_KEYS_ADVICE, RAISE_WAIT_TIME, type LockBusyError } from '../../contracts/lock-error.js';
import type { LockState, LockStrategy } from '../../contracts/lock-strategy.js';
import { holderAround, type Frame } from '../call-tree/frames.js';
import { isKeptByManual, manualNodesAround } from '../call-tree/manual-transactions.js';
import { scopeAround, type TransactionScope } from '../call-tree/transaction-scope.js';
import { namesRowIn } from '../call/call-keys.js';
import type { KeyRequest, CallSpec } from '../call/call-spec.js';
import type { AcquiredLocks, TrackedLock } from './lock-tracker.js';

/**
 * The transactions that the code in an async context is inside, including those of `startTransaction()`. Each occupies a connection while
 * that code waits for a lock.
 */
export function transactionsAround(frame: Frame | undefined): readonly TransactionScope[] {
  const scope = frame && scopeAround(frame)?.transaction;
  const manual = manualNodesAround(frame).map(({ transaction }) => transaction);
  return scope === undefined ? manual : [scope, ...manual];
}

/** The advice that replaces "raise waitTime" in a `LockBusyError`. Undefined if this process sees no specific cause for the wait. */
export function adviceOnBusy(
  { isGracePeriod }: LockBusyError,
  waiter: TrackedLock,
  acquired: AcquiredLocks,
): string | undefined {
  const { keyRequest, frame, startedAt } = waiter;
  const { request, strategy } = keyRequest;
  const hasWaited = request.waitTime > 0;
  const onLease = adviceOnLease(keyRequest, acquired);
  const onTransaction = hasWaited
    ? (adviceOnPool(frame, startedAt) ?? adviceOnManual(strategy, request.key))
    : undefined;
  const advice = onTransaction ?? (onLease && `${onLease} ${OTHERWISE}`);
  const onNesting = hasWaited && isGracePeriod !== true ? adviceOnNesting(waiter) : undefined;
  return onNesting === undefined ? advice : `${onNesting} ${advice ?? OTHERWISE}`;
}

/** `typeormLock()` puts these words into the name of a holder that is waiting in the database. */
export const WAITS_FOR_KEYLESS = 'waiting for a transaction without this key';

/** Advice for a key that names a table row, which any transaction can lock without using this library. */
export const KEYLESS_HOLDER =
  'A transaction without this key may hold its row, such as an import or an open console.';

/**
 * Returns advice if a slow wait is caused by a transaction that doesn't use this library, such as an import. `typeormLock()` can lock a
 * table row for a key, and any other transaction can lock that row too.
 *
 * The locked call that waits for the row may be listed as the key's holder. MariaDB lists it only once it has the row, so there the key
 * looks free.
 */
export function adviceOnKeyless(
  { strategy, request }: KeyRequest,
  state: LockState | undefined,
): string | undefined {
  if (state?.holders.at(0)?.name.includes(WAITS_FOR_KEYLESS) === true)
    return 'Look at that transaction: it may be slow, or forgotten.';
  return state?.held === false && namesRowIn(strategy, request.key) ? KEYLESS_HOLDER : undefined;
}

const OTHERWISE = `Otherwise try again later, or ${RAISE_WAIT_TIME}.`;

/** Whether a call waits inside another lock or a transaction. */
export function isNested({ frame }: TrackedLock): boolean {
  return holderAround(frame) !== undefined || transactionsAround(frame).length > 0;
}

/**
 * Returns advice if a waiting call may be in a deadlock, because it is inside another lock or a transaction. A transaction counts because
 * it keeps the locks of its finished calls, so two loops in transactions can lock in opposite orders.
 *
 * There is no advice if the lock got a new holder in the second half of the wait, because the queue is then merely long. An earlier change
 * of holder proves nothing, because the deadlock may have begun with it.
 *
 * @param heldFor - milliseconds for which the holder has had the lock, if the store was inspected
 */
export function adviceOnNesting(waiter: TrackedLock, heldFor = Infinity): string | undefined {
  const { keyRequest, history, startedAt } = waiter;
  const now = performance.now();
  const servedAt = history.contended.get(keyRequest.request.key)?.servedAt ?? -Infinity;
  const isMoving = Math.min(heldFor, now - servedAt) < (now - startedAt) / 2;
  if (isMoving || !isNested(waiter)) return undefined;
  return (
    'The call is inside another lock or a transaction, so this may be a deadlock, which no waitTime cures. If calls ' +
    `take their keys in opposite orders, ${LOCK_ALL_KEYS_ADVICE}: @DistributedLock(['stock:<id>', 'cart:<cartId>']).`
  );
}

/**
 * Advice if transactions that wait for locks may have exhausted the connection pool.
 *
 * @param since - when the wait began, by `performance.now()`
 */
export function adviceOnPool(frame: Frame | undefined, since: number): string | undefined {
  return transactionsAround(frame)
    .map((transaction) => transaction.adviceSince(since))
    .find((advice) => advice !== undefined);
}

function adviceOnManual(strategy: LockStrategy, key: string): string | undefined {
  if (!isKeptByManual(strategy, key)) return undefined;
  return (
    'A transaction that this process has begun by hand keeps it until its end. If this call belongs to that transaction, pass its ' +
    `query runner or manager as an argument of the locked method. ${OTHERWISE}`
  );
}

/**
 * Advice if a small `waitTime` was probably meant as seconds. It appears only in the error of a call that timed out, and not at startup,
 * because tests use such short times on purpose.
 */
export function adviceOnUnit(
  { options, wait }: CallSpec,
  waitTime: number,
  defaults: LockDefaults = {},
): string | undefined {
  const written = options.waitTime === undefined ? defaults : options;
  // No advice is given to an event handler with the long default wait (`isPatient`), because the library has computed its `waitTime`, and
  // not the user.
  if (waitTime === 0 || wait?.isPatient === true || !mayMeanSeconds(written)) return undefined;
  return `waitTime: ${waitTime} means ${waitTime} milliseconds. For seconds, write '${waitTime}s'.`;
}

/**
 * Returns advice for a waiting call if this process holds the call's key through `LockService.acquire()`.
 *
 * A typical mistake is to acquire a key, and then call a locked method with the same key. That method waits for its own caller, because it
 * can reuse the lock only inside `lease.run()`.
 */
export function adviceOnLease(
  keyRequest: KeyRequest,
  acquired: AcquiredLocks | undefined,
): string | undefined {
  if (acquired?.has(keyRequest) !== true) return undefined;
  return (
    'This process holds the lock through LockService.acquire(). If this call is part of the work of that lease, make ' +
    'the call inside lease.run(() => …), so that it shares the lock.'
  );
}
