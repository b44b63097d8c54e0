/** Errors that a migration can mend. The application may migrate in `onModuleInit`, so such an error fails its start only after that. */
import type { LockConfigurationError } from '../lock-error.js';
import { processGlobal } from '../../utils/process-global.js';

const tableErrors = processGlobal('table-errors', () => new WeakSet<object>());

/** Notes that the error is about a missing, old or inaccessible table. A `connect()` that throws it must work when it is called again. */
export function asTableError(error: LockConfigurationError): LockConfigurationError {
  tableErrors.add(error);
  return error;
}

export function isTableError(error: unknown): boolean {
  return tableErrors.has(error as object);
}
