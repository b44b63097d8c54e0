/**
 * Follows a stream of `LockService.observe` to its end, where its lock ends.
 *
 * With `typeormLock()`, a subscriber that leaves after the first value commits the writes so far. The library warns of that after a
 * hang-up or a time-out, but not after `firstValueFrom()` or `take()`.
 */
import { defer, type Observable, type Subscriber } from 'rxjs';
import type { Lease } from './lease.js';
import type { LockCall } from './lock-call.js';
import type { LockExecutor } from './lock-executor.js';
import { lockTransactionAround, logLateFailure, tearDown, warnOfCut } from './stream-log.js';

interface ObservedStream<T> {
  readonly source: (lease: Lease) => Observable<T>;
  readonly subscriber: Subscriber<T>;
  readonly unsubscribed: AbortSignal;
}

export function observeLocked<T>(executor: LockExecutor, call: LockCall, stream: ObservedStream<T>): void {
  const { source, subscriber } = stream;
  const label = (): string => `${call.label} on "${call.keys[0]}"`;
  const outer = lockTransactionAround();
  let isCommitting = false;
  const work = async (lease: Lease): Promise<boolean> => {
    const transaction = lockTransactionAround();
    const isCut = await drain(stream, lease);
    // The transaction of a call around the stream is for that call to commit or roll back.
    isCommitting = transaction !== undefined && transaction !== outer;
    return isCut;
  };
  executor.run(call, work).then(
    (isCut) => {
      // All streams have one label, and keys are too many to remember. So the source's code tells streams apart.
      if (isCommitting && isCut) warnOfCut(label(), String(source));
      subscriber.complete();
    },
    (error: unknown) => {
      if (isCommitting && subscriber.closed) logLateFailure(label(), error);
      subscriber.error(error);
    },
  );
}

/**
 * Passes a stream on. Resolves when it completes, or when its subscriber has what it wanted: `firstValueFrom` unsubscribes after
 * the first value. Rejects when it fails, when the lock is lost, and when it is unsubscribed from before it has passed anything on.
 *
 * @returns whether it was cut off between two values, as by a time-out or a client that hangs up.
 */
function drain<T>({ source, subscriber, unsubscribed }: ObservedStream<T>, lease: Lease): Promise<boolean> {
  const lost = lease.signal;
  const ending = AbortSignal.any([unsubscribed, lost]);
  return new Promise((resolve, reject) => {
    let hasValue = false;
    let wantsMore = false;
    const subscription = defer(() => source(lease)).subscribe({
      next: (value) => {
        hasValue = true;
        // `take(1)` unsubscribes inside `next`.
        wantsMore = false;
        subscriber.next(value);
        wantsMore = !subscriber.closed;
      },
      error: reject,
      complete: () => resolve(false),
    });
    const end = (): void => {
      tearDown(subscription);
      if (hasValue && !lost.aborted) resolve(wantsMore);
      else reject(ending.reason as Error);
    };
    if (ending.aborted) end();
    else ending.addEventListener('abort', end, { once: true });
  });
}
