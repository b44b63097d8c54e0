/**
 * Marks the errors that a test makes `TestLocks` throw. An event handler usually retries a busy or unavailable lock for minutes, but it
 * gives up at once after a marked error.
 */
import type { LockError } from '../lock-error.js';
import { processGlobal } from '../../utils/process-global.js';

const nonRetryableErrors = processGlobal('final-refusals', () => new WeakSet<object>());

export function markNonRetryable(error: LockError): LockError {
  nonRetryableErrors.add(error);
  return error;
}

export function isNonRetryable(error: unknown): boolean {
  return nonRetryableErrors.has(error as object);
}
