/**
 * Writes the fencing tokens of a call's locks into the lock table, before the method of a transactional call
 * runs. A **fence** is a row of that table with the token of a lock's latest holder. A fence lets the
 * database reject a holder that has lost its lock. TypeORM and all other clients share this code, and supply
 * only a {@link FenceWriter}. `sql/fence.ts` reads the responses.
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

/** What an ORM's adapter supplies, so that a transaction can write fences. */
export interface FenceWriter {
  readonly write: FenceTable['write'];
  /**
   * Whether `write` can send the fencing tokens of several locks in one round trip. If true, it is called exactly once, even if the call
   * has no tokens. If false, it is called once per token.
   */
  readonly writesAllAtOnce: boolean;
  /**
   * The transaction's REPEATABLE READ snapshot, and a way to read the lock table. With these, `writeFences` checks whether another holder
   * of the lock has written since the snapshot. Set only if the transaction may have read before it got its lock.
   */
  readonly earlierReads?: { readonly snapshot: Snapshot; readonly table: Omit<FenceTable, 'write'> };
  readonly purge: Pick<TablePurge, 'wrote'>;
  /** The name of the lock's strategy, for errors. */
  readonly strategy?: string;
}

/**
 * Writes a call's fences. The rows stay locked until the transaction ends, so a later holder waits for that
 * end.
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
    // Collects the locks whose fencing token is old. The lock store is asked below whether they are still held.
    //
    // Normally the write above reveals a lost lock: it fails if the lock table has a later holder's higher token. But if the token is old,
    // the table's cleanup may have deleted that holder's row.
    //
    // A token of `redisLock()` or `sqlLock()` shows its age, because it is about the microseconds since 1970 (below 2^53). If a custom
    // strategy's tokens aren't such timestamps, they all look old, so the store is always asked.
    doubtful.push(...group.filter((fence, index) => mayHaveLostRow(fence, rows[index])));
  }
  if (doubtful.length > 0) await confirmFences(doubtful);
  signal.throwIfAborted();
}

/**
 * Runs a call with `transaction: true` inside a transaction that is open already. The call gets a savepoint, writes the fences that the
 * transaction lacks (`steps.fence`), and runs its method (`steps.work`). If the transaction commits before the savepoint begins,
 * `steps.afresh` starts the call over.
 */
export function joinFenced<T>(
  transaction: Transaction,
  request: TransactionRequest,
  steps: { fence(request: TransactionRequest): Promise<void>; work(): Promise<T>; afresh(): Promise<T> },
): Promise<T> {
  transaction.noteKey(keysOf(request));
  const fenced = async (): Promise<T> => {
    const fences = withoutLasting(request.fences, transaction);
    if (fences.length === request.fences.length) await steps.fence(request);
    else if (fences.length > 0) await steps.fence({ ...request, fences });
    else request.signal.throwIfAborted();
    return steps.work();
  };
  return transaction.runCall(fenced, () => steps.afresh());
}

/** The tokens of `Transaction.lastingFences` by their keys. Made only for a nested call, of which a cart can have thousands. */
const lastingTokens = new WeakMap<object, ReadonlyMap<string, number>>();

/** Leaves out the fences whose rows stay locked until the transaction ends, so that no later holder can have written. */
function withoutLasting(
  fences: readonly TransactionFence[],
  { lastingFences }: Transaction,
): readonly TransactionFence[] {
  if (lastingFences === undefined) return fences;
  const tokens = lastingTokens.getOrInsertComputed(
    lastingFences,
    () => new Map(lastingFences.map(({ key, token }) => [key, token])),
  );
  return fences.filter(({ key, token }) => tokens.get(key) !== token);
}

/**
 * Asks the lock stores, such as Redis, whether the running call still holds these locks. {@link writeFences}
 * says when that is needed.
 *
 * Call this after the fences were written, because from then on any later holder waits for this transaction.
 *
 * @throws {LockLostError} a lock has expired, although this process has not noticed.
 * @throws {LockUnavailableError} a store is down. The error comes at once, so that the application has time
 *   to write a fallback before it loses its locks or its transaction.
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
