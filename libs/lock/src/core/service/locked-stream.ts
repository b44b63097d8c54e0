/** A stream of `LockService.observe`. This file holds the stream's lock until the stream ends. */
import { defer, type Observable, type Subscriber } from 'rxjs';
import type { Lease } from '../call/lease.js';
import type { CallSpec } from '../call/call-spec.js';
import type { LockExecutor } from '../execution/lock-executor.js';
import { lockTransactionAround, noStreamInTransaction, tearDown } from './stream-errors.js';

interface ObservedStream<T> {
  readonly source: (lease: Lease) => Observable<T>;
  readonly subscriber: Subscriber<T>;
  readonly unsubscribed: AbortSignal;
}

export function observeLocked<T>(executor: LockExecutor, call: CallSpec, stream: ObservedStream<T>): void {
  const { subscriber } = stream;
  const outer = lockTransactionAround();
  const work = async (lease: Lease): Promise<void> => {
    // Throws if taking the stream's lock has begun a transaction, as `typeormLock()` does. A subscriber could unsubscribe at any moment,
    // and cut that transaction off halfway. The transaction of an outer locked call is fine, because the outer call ends it.
    if (![undefined, outer].includes(lockTransactionAround())) throw noStreamInTransaction(call.label);
    await drain(stream, lease);
  };
  executor.run({ ...call, isStream: true }, work).then(
    () => subscriber.complete(),
    (error: unknown) => subscriber.error(error),
  );
}

/**
 * Forwards the source's values to the subscriber. Resolves when the source completes, or when the subscriber unsubscribes after a value, as
 * `firstValueFrom` does. Rejects when the source fails, when the lock is lost, or when the subscriber unsubscribes before the first value.
 */
function drain<T>({ source, subscriber, unsubscribed }: ObservedStream<T>, lease: Lease): Promise<void> {
  const lost = lease.signal;
  const ending = AbortSignal.any([unsubscribed, lost]);
  return new Promise((resolve, reject) => {
    let hasValue = false;
    const subscription = defer(() => source(lease)).subscribe({
      next: (value) => {
        hasValue = true;
        subscriber.next(value);
      },
      error: reject,
      complete: resolve,
    });
    const end = (): void => {
      tearDown(subscription);
      if (hasValue && !lost.aborted) resolve();
      else reject(ending.reason as Error);
    };
    if (ending.aborted) end();
    else ending.addEventListener('abort', end, { once: true });
  });
}
