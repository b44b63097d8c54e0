import { LockError } from '../contracts/lock-error.js';
import type { TransactionFence } from '../contracts/lock-transactions.js';
import { callsAround } from '../core/calls/calls-around.js';

/**
 * Asks the stores whether the running call still holds the locks of fences that their rows can't vouch for. Call it after the
 * fences are written. If a lock is still held then, no later holder has written, and each will wait for this transaction.
 *
 * @throws {LockLostError} a lock has expired, though this process has not noticed.
 */
export async function confirmFences(fences: readonly TransactionFence[]): Promise<void> {
  const holds = callsAround().flatMap((call) => call.holds);
  const confirm = async ({ key }: TransactionFence): Promise<void> => {
    const { lease } = holds.find(({ granted }) => granted.key === key)?.granted ?? {};
    if (lease === undefined || lease.remaining === Infinity) return;
    try {
      // Only an extension beyond what the process knows has to reach the store.
      await lease.extend(Math.ceil(lease.remaining) + MARGIN_MS);
    } catch (error) {
      // A user's strategy may be unable to extend. Its own signal decides then.
      if (error instanceof LockError) throw error;
    }
  };
  await Promise.all(fences.map(confirm));
}

const MARGIN_MS = 10;
