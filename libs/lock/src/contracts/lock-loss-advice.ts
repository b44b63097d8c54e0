/**
 * The advice at the end of a `LockLostError`'s message, which is the same with every strategy. It never advises a plain retry, or a
 * transaction without a condition. A rollback undoes a debit, but not the request that has paid it, so either could pay twice.
 */
import type { LossKind, RefusedStatement } from './lock-loss.js';

/** The advice in messages about calls that were cut off because the shutdown didn't wait for them any longer. */
export const RAISE_SHUTDOWN_TIMEOUT =
  "To let such calls finish, raise shutdownTimeout in LockModule.forRoot(), as in { shutdownTimeout: '1m' }";

/** The losses that the user can prevent by raising an option. */
const PREVENTIONS: Partial<Record<LossKind, string>> = {
  heldTooLong:
    "If the method needs more time, raise holdAtMost, as in @DistributedLock(key, { holdAtMost: '5m' }).",
  expired:
    "If the process pauses or blocks its event loop, raise ttl, as in @DistributedLock(key, { ttl: '1m' }).",
  shutdown: `${RAISE_SHUTDOWN_TIMEOUT}.`,
};

/** The losses that only a call with a transaction can have. */
const OF_TRANSACTIONS: readonly LossKind[] = [
  'failedQuery',
  'brokenTransaction',
  'unconfirmedCommit',
  'endingStatement',
];

const ROLLED_BACK =
  "The call's transaction was rolled back, but not its work outside the database, such as a payment or a mail.";
const MAY_BE_DONE = 'The work may be done, wholly or in part';

const ADD_TRANSACTION =
  'If a short method has no transaction, and calls no other system such as a payment provider, give it one, so that a lost lock ' +
  'rolls its writes back: @DistributedLock(key, { transaction: true }).';

const KEEP_LATER_QUERY =
  'Only if the later query must outlive the rollback, as a log entry must, send it in outsideLocks(() => …).';

interface AdvisedLoss {
  readonly kind: LossKind;
  readonly refused: RefusedStatement | undefined;
  readonly remedy: string | undefined;
  readonly isRolledBack: boolean;
}

/** Says whether the work may have been stored, and then what to do, with the most common fix first. */
export function adviceOnLoss(loss: AdvisedLoss): string {
  const { kind, refused, remedy, isRolledBack } = loss;
  const mayLackTransaction = remedy === undefined && !isRolledBack && !OF_TRANSACTIONS.includes(kind);
  // After a failed query, the method may be trying to log that failure. If the lock itself was lost, the method must not write at all.
  const mayLogFailure = kind === 'failedQuery' && refused === 'laterQuery';
  return [
    outcomeOf(loss),
    remedy,
    PREVENTIONS[kind],
    mayLackTransaction && ADD_TRANSACTION,
    mayLogFailure && KEEP_LATER_QUERY,
  ]
    .filter(Boolean)
    .join(' ');
}

function outcomeOf({ refused, remedy, isRolledBack }: AdvisedLoss): string | undefined {
  if (remedy === undefined)
    return isRolledBack
      ? `${ROLLED_BACK} Check that work before you retry.`
      : `${MAY_BE_DONE}, so don't retry blindly: check first what is stored.`;
  if (isRolledBack) return ROLLED_BACK;
  // The remedy for a rejected first write says more exactly which work may be done.
  return refused === 'firstWrite' ? undefined : `${MAY_BE_DONE}.`;
}
