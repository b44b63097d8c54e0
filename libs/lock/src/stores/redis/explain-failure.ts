import { LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import { MissingRights, refusedBy } from '../redis-server/refusals.js';

/** Replaces the general advice of an error where its cause says more. Returns all other errors as they are. */
export function explainFailure(error: unknown): unknown {
  if (!(error instanceof LockUnavailableError) || error.cause === undefined) return error;
  const { key, strategy } = error;
  const cause = error.cause as Error;
  // No LockUnavailableError, because `whenUnavailable: 'run'` would then run beside a holder of a later release.
  if (/\b(LOCKFORMAT|WRONGTYPE)\b/.test(cause.message)) {
    return new LockConfigurationError(
      `The state of the lock "${key}" in Redis has an unknown format. A later release of nestjs-distributed-lock wrote it, or ` +
        'another program. Update this process, or give redisLock() a prefix that no other program uses.',
      { key, strategy, cause },
    );
  }
  const reason = cause.cause instanceof MissingRights ? cause.cause : cause;
  if (reason instanceof MissingRights)
    return new LockUnavailableError(reason.message, { key, strategy, cause });
  const advice = adviceFor(cause);
  if (advice === undefined) return error;
  return new LockUnavailableError(`${cause.message.replace(/\.$/, '')}. ${advice}`, { key, strategy, cause });
}

function adviceFor({ message }: Error): string | undefined {
  if (refusedBy(message) !== undefined) {
    return "Redis refuses something that the lock needs. Restart the application to learn what, or read Redis' ACL LOG.";
  }
  if (/WRONGPASS|NOAUTH/.test(message)) {
    return 'Check user and password. In a URL, % begins an escape, and is written as %25.';
  }
  if (/DB index is out of range/i.test(message)) {
    return 'Redis has no database of this number: check db, or the end of the URL. Most servers have 0 to 15, some only 0.';
  }
  if (/self.signed|unable to (verify|get).* certificate/i.test(message)) {
    return "Give the certificate of the server's authority as options: { tls: { ca } }.";
  }
  return undefined;
}
