/**
 * A **confirmation** asks the store whether a lease is still held. A lease has no method for that but `extend()`, which may return without
 * asking the store if the lease lasts long enough already. So a confirmation extends the lease to one millisecond more than `remaining`.
 *
 * The built-in leases recognize such an extension, and send an ordinary renewal instead. Otherwise the safety margin of each extension, 2 %
 * with Redis, would add up over the steps of a long import. They recognize a confirmation by the lease's signal, because a custom wrapper
 * around a lease passes the signal on.
 */
import type { StrategyLease } from '../lock-strategy.js';
import { processGlobal } from '../../utils/process-global.js';

/** The durations of the confirmations that are still running, by the signal of their lease. */
const unanswered = processGlobal('confirmations', () => new WeakMap<AbortSignal, number[]>());

/** @throws {LockLostError} the store no longer has the lock. */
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

/** Whether `extend(duration)` of the lease with this signal is a confirmation. */
export function isConfirmation(signal: AbortSignal, duration: number): boolean {
  return unanswered.get(signal)?.includes(duration) === true;
}
