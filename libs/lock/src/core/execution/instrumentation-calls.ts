/**
 * Calls `wait()` and `hold()` of the application's `LockInstrumentation`, which wrap the acquisition of a lock and the work inside it. Each
 * hook may reject a call, time it out, repeat it, or replace its result. So a hook's result doesn't tell whether the lock is held, and this
 * file releases each lock that would be left without an owner.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockEvent, LockInstrumentation } from '../../contracts/lock-events.js';
import { releaseLease, type StrategyLease } from '../../contracts/lock-strategy.js';

/**
 * Acquires a lock inside `wait()`, a hook with which the application's `LockInstrumentation` can trace, repeat or time out the wait.
 *
 * If the store grants a lock that the hook doesn't return, this code releases it, because the call never gets it. That happens, for
 * example, if the store grants the lock after the hook has timed out.
 */
export async function waitInstrumented(
  instrumentation: LockInstrumentation,
  event: LockEvent,
  acquire: () => Promise<StrategyLease>,
): Promise<StrategyLease> {
  let granted: StrategyLease[] = [];
  let hasHookReturned = false;
  const waiting = (): Promise<StrategyLease> => {
    const acquiring = Promise.resolve(acquire());
    acquiring.then((lease) => void (hasHookReturned ? drop(lease) : granted.push(lease)), ignore);
    return acquiring;
  };
  try {
    const lease = await instrumentation.wait(event, waiting);
    if (typeof lease?.release !== 'function') {
      throw new LockConfigurationError(
        'wait() of the instrumentation did not pass on the lock. Return the result of waiting().',
        { key: event.key, strategy: event.strategy },
      );
    }
    // The instrumentation's `wait()` hook may have acquired the lock several times. The lease that the hook returns is kept, and `finally`
    // releases the others. If the hook returns an object of its own, no lease is released, because that object may wrap any of them.
    granted = granted.includes(lease) ? granted.filter((each) => each !== lease) : [];
    return lease;
  } finally {
    hasHookReturned = true;
    if (granted.length > 0) await Promise.all(granted.map(drop));
  }
}

/**
 * Runs a locked method through the instrumentation's `hold()` hook. Once the method has begun, it keeps its locks until it ends, even if
 * the hook times out. The locks also stay held if the hook resolves without having begun the method, because the hook may have queued it.
 *
 * @param refused - provides the call's result if `hold()` has failed before it began the work
 */
export async function holdInstrumented<T>(
  instrumentation: LockInstrumentation,
  event: LockEvent,
  work: () => Promise<T>,
  refused: (error: unknown) => Promise<T>,
): Promise<T> {
  let running: Promise<T> | undefined;
  try {
    return await instrumentation.hold(event, () => (running = work()));
  } catch (error) {
    if (running === undefined) return refused(error);
    void markHandled(running);
    throw error;
  }
}

/** Prevents an unhandled rejection, which would end the process. A hook may start the wait or the work, and throw before it awaits it. */
export function markHandled<T>(promise: Promise<T>): Promise<T> {
  promise.catch(ignore);
  return promise;
}

/** Releases an unused lease. If the release fails, the lock expires by itself. */
function drop(lease: StrategyLease): Promise<void> {
  return releaseLease(lease, false).catch(ignore);
}

const ignore = (): void => undefined;
