/**
 * Rejects a write into a transaction that outlasts the writer's lock.
 *
 * The application begins a transaction, and calls a locked method that writes in it. If the transaction can't keep the lock, the lock is
 * released when the method returns. The next holder would then read before the commit, and miss the write.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { callsAround, type HoldingCall } from '../../core/call/holding-call.js';
import type { Hold } from '../../core/call-tree/hold.js';
import { isKeptBy } from '../../core/call-tree/reentrancy.js';
import { levelsAround, type Transaction } from '../state/transaction.js';
import { loadWriteTest, CERTAIN_WRITE, writeOf, type Refusal, type SentStatement } from './sent-statement.js';

/**
 * Returns an error for a write whose lock would be released before the write is committed. That happens if a locked call writes in a
 * transaction that began before the lock and can't keep it. The lock's next holder would miss the write.
 *
 * The call and the transaction fail too, because a method that catches the error would go on without the write.
 */
export function refusalOfEarlyRelease(sent: SentStatement): Refusal {
  const { own } = sent;
  if (own === undefined || own.transaction?.isOpen === false) return undefined;
  // The transaction's start time is compared below with the time at which each lock was taken, to see which came first. The async context
  // can't show that order: a locked method may begin a transaction inside `outsideLocks()`, which hides the lock.
  const begunAt = own.begunAt ?? own.transaction?.begunAt ?? 0;
  // Tells whether a lock is released too early, before this statement's transaction commits. There are two such cases:
  // - The lock is released as soon as the locked call ends.
  // - The lock is released at the end of a second, younger transaction that the application has begun.
  const endsWith = ({ first }: Hold, call: HoldingCall): boolean => {
    const keepingTransaction = first.transaction as Transaction | undefined;
    if (keepingTransaction?.root !== first.owner) return first.owner === call;
    return (
      keepingTransaction.begunBy === 'application' &&
      keepingTransaction.begunAt > begunAt &&
      own.isClaimed !== true
    );
  };
  const call = callsAround().find(
    (each) =>
      each.isHolding &&
      each.heldSince > begunAt &&
      !each.isReleasedByCaller &&
      each.holds.some((hold) => endsWith(hold, each) && endsBefore(hold, own.transaction)),
  );
  const write = call && writeOf(sent);
  if (call === undefined || write === undefined || own.transaction?.isOfTest === true) return undefined;
  const refuse = (): Error => {
    const refusal = new LockConfigurationError(
      `${call.label} writes in a transaction that was begun before its lock, and would release the lock before the commit. ` +
        `The write was refused. ${own.cure}`,
      { key: call.keys[0] },
    );
    call.deferredError ??= refusal;
    own.deferredError ??= refusal;
    own.transaction?.level.refuse(refusal);
    for (const { node } of levelsAround()) if (node.call === call) node.refuse(refusal);
    return refusal;
  };
  if (write === CERTAIN_WRITE) return refuse();
  return loadWriteTest(sent).then((writes) => (writes(write) ? refuse() : undefined));
}

/**
 * Whether a lock is released before the transaction commits, so that the lock's next holder could miss the transaction's writes. Always
 * false for:
 *
 * - a lock with `limit` or `shared`, which never protects a read and the write that depends on it;
 * - a lost lock, which has its own error;
 * - a test double, because a test may give its services a transaction that it rolls back.
 */
function endsBefore({ granted, isLost }: Hold, transaction: Transaction | undefined): boolean {
  const { key, lease, limit, strategy } = granted;
  if (isLost || limit !== undefined || strategy.isOfTest === true) return false;
  if (lease.transaction) return lease.transaction.isForeign !== true;
  return transaction === undefined || !isKeptBy(transaction, strategy, key);
}
