/**
 * `afterCommit()` waits until the locked calls and transactions around the running code have ended, and runs its callback if their writes
 * were stored.
 */
import { logFailure } from '../../utils/log-failure.js';
import { Logger } from '../../utils/logger.js';
import { type FollowUps, FollowUp } from '../call-tree/after-commit-follow-ups.js';
import { currentFrame, holderAround, isCall, type CallNode } from '../call-tree/frames.js';
import { isManualNode, manualNodesAround } from '../call-tree/manual-transactions.js';
import { isScopeFrame, type Outcome } from '../call-tree/transaction-scope.js';
import { warnIfManyWaitFor, noteWaitingFor } from './after-commit-warning.js';
import { ambientTransactionRunner } from './ambient-contexts.js';
import { checkWork, outsideLocks } from './outside-locks.js';
import { afterUnlockedCalls } from './unlocked-test-calls.js';

/**
 * Runs work once the outermost transaction is committed and the locks are released. The work never runs after a rollback.
 *
 * In a locked call without a transaction, the work runs once that call succeeds. With neither a lock nor a transaction, it runs at once.
 *
 * The work runs with no lock and no transaction, as in {@link outsideLocks}. The call doesn't wait for it, and its error is logged. A
 * shutdown waits up to `shutdownTimeout` for work that the application's locked calls have registered.
 *
 * @example
 * ```ts
 * afterCommit(() => this.mails.confirm(order));
 * ```
 *
 * @publicApi
 */
export function afterCommit(work: () => unknown): void {
  checkWork('afterCommit', work);
  afterUnlockedCalls(() => {
    const waiting = ambientTransactionRunner()?.(() => runAfterCommit(work)) ?? runAfterCommit(work);
    void waiting.catch((error: unknown) =>
      logFailure(new Logger('DistributedLock'), 'The work of afterCommit() failed.', error),
    );
  });
}

async function runAfterCommit(work: () => unknown): Promise<void> {
  const holder = holderAround(currentFrame());
  const pending: PendingOutcome[] = [];
  const delays: Promise<Outcome>[] = [];
  const owners = new Map<FollowUps, string>();
  /**
   * `pending` lists the locked calls and transactions around `afterCommit()`, the innermost first. The callback runs only if the first
   * `deciding` of them succeed, which are those up to the outermost transaction. A call further out can't undo that commit by failing.
   * Undefined if there is no transaction, and then all must succeed.
   */
  let deciding: number | undefined;
  for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
    const { node, run } = frame;
    const { followUps, label = 'a locked call' } = node;
    if (followUps !== undefined && !owners.has(followUps)) owners.set(followUps, label);
    if (isScopeFrame(frame)) {
      const { transaction } = frame;
      const hasEnded = (): boolean => !transaction.isOpen && !transaction.isEnding;
      deciding = pending.push({ outcome: transaction.outcomeOf(node, holder), hasEnded });
    } else if (isManualNode(node)) {
      // Decides whether the `afterCommit()` callback must wait for this transaction, which was begun with `startTransaction()`. If the
      // callback was registered inside a locked call, that call may never use the transaction. The callback then depends only on the call's
      // success. `hasLocks` turns true once a locked call sends a query through the transaction.
      const isOwn = pending.length === 0 || node.transaction.hasLocks;
      if (
        deciding === undefined &&
        isOwn &&
        manualNodesAround(currentFrame()).includes(node) &&
        !node.transaction.isOfTest
      ) {
        const outcome = node.transaction.outcomeOf(node, holder);
        // A transaction of `startTransaction()` can leak into this async context from another branch of a `Promise.all`. If `isCertain`
        // rules out such a leak, a rollback cancels the `afterCommit()` callback. Otherwise the callback only waits for the transaction to
        // end, and runs even after a rollback.
        if (node.isCertain) deciding = pending.push({ outcome, hasEnded: () => node.isOver });
        else delays.push(outcome);
      }
    } else if (isCall(node)) {
      const isOuterRun = run?.hasEnded === false && pending.at(0)?.call === node;
      // An `afterCommit()` callback normally waits for all locked calls around it. A lease from `lead()` or `acquire()` may be held for
      // days, however. So the callback doesn't wait for such a lease if it already depends on a locked call or transaction inside the
      // lease.
      if (!node.isReleasedByCaller || pending.length === 0 || isOuterRun)
        pending.push({
          outcome: node
            .succeeded()
            .then((ofCall) => outcomeOfCall(run?.hasEnded === true ? !run.hasFailed : ofCall)),
          hasEnded: () => node.isDone,
          call: node,
        });
    } else if (node.isOver && (run ?? node).hasFailed === true && pending.length === 0) {
      return;
    }
  }
  const decisive = pending.slice(0, deciding);
  const outerCall = pending.slice(decisive.length).findLast(({ hasEnded }) => !hasEnded())?.call;
  if (outerCall !== undefined) warnIfManyWaitFor(outerCall);
  const followUp = new FollowUp(owners, () => decisive.every(({ hasEnded }) => hasEnded()));
  try {
    if (pending.length > 0) {
      // Learns early of a rollback, without waiting for the outer locked calls, which may run for a long time. The `afterCommit()` callback
      // will never run after a rollback, so it is taken off the list of work that a shutdown waits for.
      void outcomesOf(decisive).then(
        (early) => {
          if (early.includes('undone')) followUp.end();
          else if (outerCall !== undefined) noteWaitingFor(outerCall);
        },
        () => undefined,
      );
      const outcomes = (await outcomesOf(pending)).slice(0, deciding);
      if (outcomes.includes('undone')) return;
      const doubt = outcomes.find((outcome) => typeof outcome === 'object')?.doubt;
      if (doubt !== undefined) return warnOfDrop(holder?.label ?? 'A transaction', doubt);
    }
    if (delays.length > 0 && (await Promise.all(delays)).includes('undone')) warnOfUncertainRollback();
    await followUp.run(() => outsideLocks(async () => await work()));
  } finally {
    followUp.end();
  }
}

/** A call or transaction around an `afterCommit()`. */
interface PendingOutcome {
  readonly outcome: Promise<Outcome>;
  /**
   * Whether the call or transaction has ended. This turns true before the code that awaits the call or transaction continues, while
   * `outcome` may resolve later, after a release in the background.
   */
  readonly hasEnded: () => boolean;
  /** The locked call. Absent if this entry stands for a transaction. */
  readonly call?: CallNode;
}

function outcomesOf(pending: readonly PendingOutcome[]): Promise<readonly Outcome[]> {
  return Promise.all(pending.map(({ outcome }) => outcome));
}

function outcomeOfCall(hasSucceeded: boolean): Outcome {
  return hasSucceeded ? 'stored' : 'undone';
}

function warnOfDrop(label: string, doubt: string): void {
  new Logger('DistributedLock').warn(
    `${label} was committed, but its afterCommit() was dropped, because ${doubt}`,
  );
}

let hasWarnedOfRollback = false;

function warnOfUncertainRollback(): void {
  if (hasWarnedOfRollback) return;
  hasWarnedOfRollback = true;
  new Logger('DistributedLock').warn(
    "The work of afterCommit() runs although a query runner's transaction was rolled back. That runner began without connect(), so " +
      "the library can't tell whether the work belongs to its transaction. Write await runner.connect() before " +
      'runner.startTransaction(). This is logged only once.',
  );
}
