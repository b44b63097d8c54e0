/**
 * A **confirmation** asks the store whether a lock is still held. A lease has no method for that, and `extend()` may skip the store if the
 * lease already lasts long enough. So a confirmation calls `extend()` with one millisecond more than the lease has left.
 *
 * A real extension adds a safety margin, 2 % with Redis. Over the many confirmations of a long import, the lease would grow and grow. So
 * the built-in leases detect a confirmation, and send an ordinary renewal instead. Confirmations are tracked by the lease's `AbortSignal`,
 * which stays the same if a custom strategy wraps the lease.
 */
import type { StrategyLease } from '../lock-strategy.js';
import { processGlobal } from '../../utils/process-global.js';

/**
 * The `extend()` calls that {@link confirmLease} is making right now, only to check that a lock is still held. Maps each lease's signal to
 * the durations of those calls.
 */
const unanswered = processGlobal('confirmations', () => new WeakMap<AbortSignal, number[]>());

/**
 * Asks the store whether the lock is still held, by extending the lease by one millisecond.
 *
 * @throws {LockLostError} the store no longer has the lock.
 */
export async function confirmLease(lease: StrategyLease): Promise<void> {
  const { signal, remaining } = lease;
  if (remaining === Infinity) return;
  const duration = Math.floor(remaining) + 1;
  const durations = unanswered.getOrInsertComputed(signal, () => []);
  durations.push(duration);
  try {
    await lease.extend(duration);
  } finally {
    durations.splice(durations.indexOf(duration), 1);
  }
}

/**
 * Whether an `extend(duration)` call comes from {@link confirmLease}, which only checks that the lock is still held. The lease is
 * identified by its signal.
 */
export function isConfirmation(signal: AbortSignal, duration: number): boolean {
  return unanswered.get(signal)?.includes(duration) === true;
}
