import type { TransactionFence, TransactionRequest } from '../contracts/lock-transactions.js';

/** Gives each fence its key under both names, for transactions of either release. */
export function withFenceNames(request: TransactionRequest): TransactionRequest {
  const fences = request.fences.map((fence): TransactionFence => {
    const key = (fence.name ?? fence.key) as string;
    // Not enumerable, so that a copy with another key has no stale name.
    return Object.defineProperty({ ...fence, key }, 'name', { value: key });
  });
  return { ...request, fences };
}
