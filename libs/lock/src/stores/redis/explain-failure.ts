/** Gives a `LockUnavailableError` of `redisLock()` the advice that fits its cause. */
import { LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import {
  adviceOnRefusal,
  CUT_OFF_CAUSES,
  isCutOff,
  isErrorReply,
  MissingRights,
} from '../redis-server/rejected-commands.js';

/**
 * The advice in the error message if Redis fails after it has worked. It doesn't suggest checking address, password or TLS, because those
 * are known to be right.
 */
export const AWAIT_REDIS_ADVICE = 'Calls work again when Redis does.';

/**
 * Replaces the general advice in a `LockUnavailableError` if its cause allows a more specific one. Returns all other errors as they are.
 */
export function explainFailure(error: unknown): unknown {
  if (!(error instanceof LockUnavailableError) || error.cause === undefined) return error;
  const { key, strategy } = error;
  const cause = error.cause as Error;
  // Reports a Redis value in an unknown format as a configuration error. A newer version of this library may have written it, and may be
  // holding the lock. With a `LockUnavailableError`, the option `whenUnavailable: 'run'` would run the method without the lock, at the same
  // time as that holder.
  if (/\b(LOCKFORMAT|WRONGTYPE)\b/.test(cause.message)) {
    return new LockConfigurationError(
      `The state of the lock "${key}" in Redis has an unknown format. A later release of nestjs-distributed-lock wrote it, or ` +
        'another program. Update this process, or give redisLock() a prefix that no other program uses. ' +
        "Stop all servers before you change it, because locks with different prefixes don't exclude each other.",
      { key, strategy, cause },
    );
  }
  const reason = cause.cause instanceof MissingRights ? cause.cause : cause;
  if (reason instanceof MissingRights)
    return new LockUnavailableError(reason.message, { key, strategy, cause });
  const advice = adviceOnRefusal(cause.message) ?? adviceOnOutage(cause);
  if (advice === undefined) return error;
  return new LockUnavailableError(`${cause.message.replace(/\.$/, '')}. ${advice}`, { key, strategy, cause });
}

function adviceOnOutage(failure: Error): string | undefined {
  if (/is a replica|\bREADONLY\b/.test(failure.message))
    return 'Unless a failover is under way, give redisLock() the address of the master.';
  if (isErrorReply((failure.cause as Error | undefined) ?? failure)) return AWAIT_REDIS_ADVICE;
  return isCutOff(failure.message) ? `Redis ${CUT_OFF_CAUSES}.` : undefined;
}
