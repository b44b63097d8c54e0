import { isByQuery, LockLostError } from '../../contracts/lock-error.js';
import { printable } from '../../contracts/keys/lock-key.js';
import { Logger } from '../../utils/logger.js';
import { LEADER } from './call-history.js';
import type { CallSpec } from '../call/call-spec.js';
import { Throttle } from '../../utils/log-throttle.js';

const WARNING_INTERVAL_MS = 10_000;

/** Logs a lost lock whose caller gets another error, such as that of a client which the lease's signal has cancelled. */
export class MaskedLossWarning {
  private readonly throttle = new Throttle(WARNING_INTERVAL_MS);

  /**
   * @param loss - the reason of the lease's signal
   * @param error - what the caller gets
   */
  note(
    { label, template, keys }: Pick<CallSpec, 'label' | 'template' | 'keys'>,
    loss: unknown,
    error: unknown,
  ): void {
    // `LeaderElection` logs how each leadership ends.
    if (error instanceof LockLostError || label === LEADER) return;
    // Other errors than the library's may have secrets.
    const { reason, key = keys[0] } =
      loss instanceof LockLostError ? loss : { reason: 'its strategy has aborted the lease' };
    const { cause, code } = Object(error) as { readonly cause?: unknown; readonly code?: unknown };
    // The error of axios has no cause.
    const isCancelled = cause === loss || code === 'ERR_CANCELED';
    // A failed query ends a lock that is a transaction. The query's error is then the cause of the loss, and hides nothing.
    if ((isByQuery(reason) && !isCancelled) || !this.throttle.allows(label)) return;
    // The template where there is one, because keys can have personal data.
    new Logger('DistributedLock').warn(
      `${label} lost its lock on ${template ?? printable(key)}: ${printable(reason, Infinity)}. The method then threw an error ` +
        'of its own, so its caller gets that error instead of a LockLostError. Another call may have run at the same time, so ' +
        'check what the method has stored outside a transaction. Nothing else needs to change. If callers need the ' +
        'LockLostError, call currentLease()?.signal.throwIfAborted() in a catch block of the method: see docs/guides/http.md.',
    );
  }
}
