/**
 * Calls the two halves of the application's `LockInstrumentation`. Each may refuse a call, time it out, repeat it, or replace its
 * outcome. So its answer says nothing about the lock, and this file releases each lock that would be left without an owner.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockEvent, LockInstrumentation } from '../../contracts/lock-events.js';
import { releaseLease, type StrategyLease } from '../../contracts/lock-strategy.js';

/** Releases the leases that `wait()` doesn't pass on, also one that the store grants after a time-out. */
export async function waitThrough(
  instrumentation: LockInstrumentation,
  event: LockEvent,
  acquire: () => Promise<StrategyLease>,
): Promise<StrategyLease> {
  let granted: StrategyLease[] = [];
  let isAnswered = false;
  const waiting = (): Promise<StrategyLease> => {
    const asking = Promise.resolve(acquire());
    asking.then((lease) => void (isAnswered ? drop(lease) : granted.push(lease)), ignore);
    return asking;
  };
  try {
    const lease = await instrumentation.wait(event, waiting);
    if (typeof lease?.release !== 'function') {
      throw new LockConfigurationError(
        'wait() of the instrumentation did not pass on the lock. Return the result of waiting().',
        { key: event.key, strategy: event.strategy },
      );
    }
    // An unknown lease may wrap a granted one.
    granted = granted.includes(lease) ? granted.filter((each) => each !== lease) : [];
    return lease;
  } finally {
    isAnswered = true;
    if (granted.length > 0) await Promise.all(granted.map(drop));
  }
}

/**
 * Work that has begun keeps its locks until it ends, also after a time-out. A `hold()` that resolves before it begins the work may have
 * queued it, so the locks stay then, too.
 *
 * @param refused - gives the call's outcome if `hold()` has failed before it began the work
 */
export async function holdThrough<T>(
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
    void handled(running);
    throw error;
  }
}

/** An instrumentation may throw before it awaits a half. The rejection of that half must not end the process. */
export function handled<T>(half: Promise<T>): Promise<T> {
  half.catch(ignore);
  return half;
}

/** If the release fails, the lock expires by itself. */
function drop(lease: StrategyLease): Promise<void> {
  return releaseLease(lease, false).catch(ignore);
}

const ignore = (): void => undefined;
