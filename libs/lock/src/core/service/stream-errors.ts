/**
 * The errors and log messages about locked streams: why a stream can't have a transaction, and failures that no subscriber is left to get.
 */
import type { Unsubscribable } from 'rxjs';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { logFailure } from '../../utils/log-failure.js';
import { Logger } from '../../utils/logger.js';
import { scopeAround, type TransactionScope } from '../call-tree/transaction-scope.js';

const logger = new Logger('DistributedLock');

const REMEDY = 'lock one async method of a service instead of the stream: see docs/guides/interceptor.md.';

/** The transaction around the running code, if a locked call has begun it. */
export function lockTransactionAround(): TransactionScope | undefined {
  const transaction = scopeAround()?.transaction;
  return transaction?.begunBy === 'lock' ? transaction : undefined;
}

/**
 * The error for a stream whose lock has a database transaction. When the client disconnects, the library can't tell whether an endless
 * stream has ended normally, or a transfer was cut off. So it can't choose between commit and rollback.
 */
export function noStreamInTransaction(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} would stream inside a lock's transaction, which a client could cut off halfway. For a stream, ` +
      'use sqlLock() or redisLock(), and give the lock { transaction: false }, which typeormLock() does not allow. ' +
      `If the writes need a transaction, ${REMEDY}`,
  );
}

/** Logs that a stream failed after its client was gone. The warning is not throttled, because each time writes are lost. */
export function warnOfRollback(label: string, error: unknown): void {
  const reason = error instanceof Error ? ` (${error.message})` : '';
  logger.warn(
    `The Observable of ${label} failed${reason} after a timeout or a hang-up had cut off its client. Its writes are ` +
      `rolled back. To store a step by itself, ${REMEDY}`,
  );
}

/**
 * Unsubscribes, and logs an error that the application's `finalize()` throws. This code runs in a timer or an abort listener, where an
 * uncaught error would end the process.
 */
export function tearDown(subscription: Unsubscribable): void {
  try {
    subscription.unsubscribe();
  } catch (error) {
    logFailure(logger, 'The teardown of a locked stream failed.', error);
  }
}

export function logLateFailure(label: string, error: unknown): void {
  logFailure(
    logger,
    `The commit of ${label} failed, and it was too late to tell its caller. ` +
      'To answer after the commit, await a locked method of a service first.',
    error,
  );
}
