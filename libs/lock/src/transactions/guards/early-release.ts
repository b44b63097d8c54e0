/** Refuses a write into a transaction that outlasts the writer's lock. The next holder would read before that commit. */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { callsAround, type HoldingCall } from '../../core/call/holding-call.js';
import type { Hold } from '../../core/call-tree/hold.js';
import { isKeptBy } from '../../core/call-tree/reentrancy.js';
import { levelsAround, type Transaction } from '../state/transaction.js';
import { askWhichWrite, SURE_WRITE, writeOf, type Refusal, type SentStatement } from './sent-statement.js';

/** Fails the call and the transaction too, because a method that catches the error would go on without that write. */
export function refusalOfEarlyRelease(sent: SentStatement): Refusal {
  const { own } = sent;
  if (own === undefined || own.transaction?.isOpen === false) return undefined;
  // The async context can't tell what came first, because a locked method may begin it in `outsideLocks()`.
  const begunAt = own.begunAt ?? own.transaction?.begunAt ?? 0;
  // The lock ends with its call, or with a younger transaction of the application that keeps it.
  const endsWith = ({ first }: Hold, call: HoldingCall): boolean => {
    const keeper = first.transaction as Transaction | undefined;
    if (keeper?.root !== first.owner) return first.owner === call;
    return keeper.begunBy === 'application' && keeper.begunAt > begunAt && own.isClaimed !== true;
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
  if (write === SURE_WRITE) return refuse();
  return askWhichWrite(sent).then((writes) => (writes(write) ? refuse() : undefined));
}

/**
 * Locks with `limit` or `shared` don't count, because they guard no read and write. Nor does a lost lock, which has its own error, or a
 * test double, because a test may give its services a transaction that it rolls back.
 */
function endsBefore({ granted, isLost }: Hold, transaction: Transaction | undefined): boolean {
  const { key, lease, limit, strategy } = granted;
  if (isLost || limit !== undefined || strategy.isOfTest === true) return false;
  if (lease.transaction) return lease.transaction.isForeign !== true;
  return transaction === undefined || !isKeptBy(transaction, strategy, key);
}
