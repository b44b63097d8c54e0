/**
 * Writes the fencing tokens of a call's locks into the lock table (the **fences**), before the method of a transactional call runs. The
 * database then rejects a holder that has lost its lock. TypeORM and all other clients share this code, and supply only a {@link
 * FenceWriter}. `sql/fence.ts` reads the responses.
 */
import { confirmLease } from '../contracts/internal/lease-confirmation.js';
import { addAdvice, LockError, LockUnavailableError } from '../contracts/lock-error.js';
import { keysOf, type TransactionFence, type TransactionRequest } from '../contracts/lock-transactions.js';
import { callsAround } from '../core/call/holding-call.js';
import { checkFence, fenceOf, mayHaveLostRow } from '../sql/fence.js';
import type { TablePurge } from '../sql/table-purge.js';
import type { FenceTable, Snapshot } from './guards/stale-snapshot.js';
import type { Transaction } from './state/transaction.js';

const RETRY_ADVICE =
  'The store must confirm an old lock before each transactional method. This method has not run, so you can call it again: see docs/guides/long-work.md.';

/** How a data layer writes fences in one transaction. */
export interface FenceWriter {
  readonly write: FenceTable['write'];
  /** Whether `write` takes all fences in one round trip. If so, `write` is also called when there are no fences. */
  readonly writesAllAtOnce: boolean;
  /** Set only if the transaction may have read before its lock, so that its snapshot may be older than the lock. */
  readonly earlierReads?: { readonly snapshot: Snapshot; readonly table: Omit<FenceTable, 'write'> };
  readonly purge: Pick<TablePurge, 'wrote'>;
  /** The name of the lock's strategy, for errors. */
  readonly strategy?: string;
}

/**
 * Writes the tokens of a call's locks into the lock table. The rows stay locked until the transaction ends, so a later holder waits for
 * that end.
 *
 * @throws {StaleLockError} a later holder has written already.
 * @throws {LockLostError} a lock was lost meanwhile.
 */
export async function writeFences(
  { fences, signal }: TransactionRequest,
  writer: FenceWriter,
): Promise<void> {
  const { write, earlierReads } = writer;
  const doubtful: TransactionFence[] = [];
  for (const group of writer.writesAllAtOnce ? [fences] : fences.map((fence) => [fence])) {
    const stored = group.map(fenceOf);
    if (earlierReads !== undefined) {
      for (const fence of stored)
        await earlierReads.snapshot.compareFence(fence, { ...earlierReads.table, write });
    }
    const rows = await write(stored);
    group.forEach((fence, index) => checkFence(fence, rows[index], writer.strategy));
    for (const { key } of group) writer.purge.wrote(key);
    // Collects the locks that the lock store must confirm. The cleanup of old rows in the lock table may have deleted the row of a later
    // holder, so the successful write of an old token proves nothing.
    // The tokens of `redisLock()` and `sqlLock()` show their age: they are whole numbers below 2^53, close to the microseconds since 1970.
    // If a custom strategy's tokens are no such timestamps, every token counts as old, and every call queries its store.
    doubtful.push(...group.filter((fence, index) => mayHaveLostRow(fence, rows[index])));
  }
  if (doubtful.length > 0) await confirmFences(doubtful);
  signal.throwIfAborted();
}

/**
 * Runs a transactional call inside a transaction that is open already. The call gets a savepoint, writes its fences, and runs its work. If
 * that transaction is committed first, `afresh` runs the call from its start.
 */
export function joinFenced<T>(
  transaction: Transaction,
  request: TransactionRequest,
  steps: { fence(): Promise<void>; work(): Promise<T>; afresh(): Promise<T> },
): Promise<T> {
  transaction.noteKey(keysOf(request));
  const fenced = async (): Promise<T> => {
    await steps.fence();
    return steps.work();
  };
  return transaction.runCall(fenced, () => steps.afresh());
}

/**
 * Queries the stores whether the running call still holds these locks, because a purge may have deleted the rows of later holders. If a
 * lock is still held after its fence is written, no later holder has written, and each later holder will wait for this transaction.
 *
 * @throws {LockLostError} a lock has expired, although this process has not noticed.
 * @throws {LockUnavailableError} a store is down. The call doesn't wait for the store, because the caller may want to write a fallback, and
 *   has only limited time for that: until its leases, its `holdAtMost` or its open transactions end, or until a shutdown.
 */
async function confirmFences(fences: readonly TransactionFence[]): Promise<void> {
  const holds = callsAround().flatMap((call) => call.holds);
  const confirm = async ({ key }: TransactionFence): Promise<void> => {
    const { lease } = holds.find(({ granted }) => granted.key === key)?.granted ?? {};
    if (lease === undefined) return;
    try {
      await confirmLease(lease);
    } catch (error) {
      if (error instanceof LockUnavailableError) addAdvice(error, RETRY_ADVICE);
      // A custom strategy may be unable to extend a lock, and throw an error of its own. Then only the lease's signal tells of a loss.
      if (error instanceof LockError) throw error;
    }
  };
  await Promise.all(fences.map(confirm));
}
