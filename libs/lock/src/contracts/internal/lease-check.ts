/**
 * A **confirmation** asks the store whether a lease is still held. A lease has only `extend()` for that, and may answer by itself
 * unless it is asked for more than `remaining`. So a confirmation asks for the next whole millisecond.
 *
 * The built-in leases recognize such an extension, and send an ordinary renewal. Otherwise its margin would add up: 2 % in Redis, with
 * each step of an import. They recognize it by their signal, because a user's own object around a lease passes that on.
 */
import type { StrategyLease } from '../lock-strategy.js';
import { processGlobal } from '../../utils/process-global.js';

/** The durations that unanswered confirmations have asked for. */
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
