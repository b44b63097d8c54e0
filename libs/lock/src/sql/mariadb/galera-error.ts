import { LockConfigurationError } from '../../contracts/lock-error.js';
import { errorText, hasCode } from '../database-errors.js';

const NOT_SUPPORTED_YET = 1235;

/**
 * Rewords the error with which Galera refuses the sequence of the lock table. The statement must keep failing, because calls on two
 * writers would lose updates. Returns all other errors as they are.
 */
export function explainGalera(error: unknown): unknown {
  if (!hasCode(error, NOT_SUPPORTED_YET) || !errorText(error).includes('Galera')) return error;
  return new LockConfigurationError(
    "The lock table can't be installed on a Galera cluster, which is not supported. Row locks don't reach the cluster's other " +
      'nodes, so two calls could hold one lock and lose updates. Use a MariaDB with one writable server, or redisLock() ' +
      'without the option transaction: see docs/guides/mysql.md.',
    { cause: error },
  );
}
