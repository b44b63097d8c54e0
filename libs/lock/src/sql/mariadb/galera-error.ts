import { LockConfigurationError } from '../../contracts/lock-error.js';
import { errorText, hasCode } from '../database-errors.js';

const NOT_SUPPORTED_YET = 1235;

/**
 * Replaces the error with which a Galera cluster rejects the lock table's sequence by one that explains why Galera is not supported. The
 * installation must still fail, because calls on two writable nodes could hold the same lock and lose updates. Other errors are returned
 * unchanged.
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
