/** Prepares the callbacks of `db.transaction()` and `tx.transaction()`, and the `tx` that they get. */
import { handleRegistry, runInHandleTarget, type HandleTarget } from '../../transactions/handle-registry.js';
import { linkOf } from '../shared/injected-client-layer.js';
import type { Handle } from './handle.js';
import type { Tx } from './private-members.js';

/**
 * Lets a locked method that gets `tx` as an argument find the transaction. Also enters the library's async context for the callback of
 * `tx.transaction()`, so that a locked call in that callback belongs to the savepoint.
 */
export function adopt(handle: Handle, tx: Tx): Tx {
  if (handleRegistry.get(tx) !== undefined) return tx;
  const nest = tx.transaction.bind(tx);
  handleRegistry.set(tx, handleRegistry.get(handle) as HandleTarget);
  tx.transaction = (work) =>
    nest((inner) => {
      const savepoint = handle.newest;
      if (savepoint === undefined) return work(inner);
      const target = handleRegistry.get(savepoint) as HandleTarget;
      return runInHandleTarget(target, () => failLate(savepoint, () => work(adopt(savepoint, inner))));
    });
  return tx;
}

/**
 * Runs the callback of a savepoint. If it throws under a lock, this first waits for the queries that it has not awaited, as the library
 * does for every ORM. Prisma closes the `tx` as soon as it sees the error, and the rejection of such a query could end the process.
 */
export async function failLate<T>(savepoint: Handle, callback: () => PromiseLike<T>): Promise<T> {
  try {
    return await callback();
  } catch (error) {
    const { transaction } = linkOf(savepoint);
    await transaction.beforeRollback(transaction.level);
    throw error;
  }
}
