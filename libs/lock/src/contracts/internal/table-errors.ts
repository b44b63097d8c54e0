/**
 * Marks errors about the library's tables that a migration can fix, such as a missing table. The application may run its migrations in
 * `onModuleInit`. So after such an error, the startup checks the table again after that hook, and fails only then.
 */
import type { LockConfigurationError } from '../lock-error.js';
import { processGlobal } from '../../utils/process-global.js';

const tableErrors = processGlobal('table-errors', () => new WeakSet<object>());

/**
 * Marks an error as being about a missing, outdated or inaccessible table. A migration may still fix such a table, so the startup calls the
 * strategy's `connect()` again after `onModuleInit`. A `connect()` that throws a marked error must allow that second call.
 */
export function asTableError(error: LockConfigurationError): LockConfigurationError {
  tableErrors.add(error);
  return error;
}

export function isTableError(error: unknown): boolean {
  return tableErrors.has(error as object);
}
