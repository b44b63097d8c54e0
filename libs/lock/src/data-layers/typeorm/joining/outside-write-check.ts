/**
 * Rejects or warns of a locked method's writes that would run outside the method's transaction, either on another connection or after the
 * transaction's end. The call's rollback would not undo such a write.
 */
import { LockConfigurationError, LockNotOwnedError } from '../../../contracts/lock-error.js';
import {
  currentFrame,
  holderAround,
  nodesOf,
  runInside,
  type TreeNode,
} from '../../../core/call-tree/frames.js';
import { isRead, statementsOf } from '../../../sql/sql-text-analysis.js';
import { levelAround, type LevelFrame, type Transaction } from '../../../transactions/state/transaction.js';
import { isJoined, recordOf } from '../internals/data-source-record.js';
import { runnerBehind, sourceOf, type Manager, type Runner } from '../internals/private-members.js';
import { isRunnerLink } from '../runners/runner-link.js';

/**
 * Matches the statements that are rejected if a locked method sends them outside its transaction, on another query runner. Other statements
 * pass, because they may be meant for the runner's own session, as `SELECT GET_LOCK(…)` and `RESET ROLE` are.
 */
const WRITE = /^\s*(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|WITH|CALL)\b/i;

/** The methods of TypeORM's `Broadcaster` that run entity hooks, such as a subscriber's `afterInsert`. */
export const ENTITY_EVENTS = ['Insert', 'Update', 'Remove', 'SoftRemove', 'Recover']
  .flatMap((event) => [`broadcastBefore${event}Event`, `broadcastAfter${event}Event`])
  .concat('broadcastLoadEvent');

/**
 * Runs entity hooks such as `afterInsert`, and records their `event.queryRunner` in the async context.
 *
 * A subscriber may pass `event.manager` to a locked method. After `insert()` or `update()`, that manager has no transaction, so its writes
 * would miss the method's transaction. {@link refusalOfOutsideWrite} normally rejects such writes, but only warns if it finds this record.
 */
export function asEntityHooks<T>(runner: Runner, broadcast: () => T): T {
  if (sourceOf(runner).subscribers.length === 0 || isJoined(runner)) return broadcast();
  const hooks = {
    kind: 'step' as const,
    hooksOf: runner,
    get isOver(): boolean {
      return runner.isReleased;
    },
  };
  return runner.isTransactionActive ? broadcast() : runInside(hooks, broadcast);
}

/**
 * Checks a write that a locked method sends on another connection than that of its transaction. The method's rollback would not undo that
 * write.
 *
 * Returns an error if the write should have used the method's transaction. That is the case if the write's query runner was created before
 * the method began, or belongs to a copy of the method's data source. Other writes only cause a warning, because they would be outside an
 * ordinary TypeORM transaction, too.
 *
 * @param own - the latest transaction on the write's own query runner
 * @param call - the transaction or savepoint in which the locked method runs
 */
export function refusalOfOutsideWrite(
  sql: string,
  runner: Runner,
  own: Transaction | undefined,
  call: LevelFrame,
): Error | undefined {
  if (isRead(sql)) return undefined;
  const record = recordOf(sourceOf(runner));
  const { link, firstKey: key } = call.transaction;
  const label = holderAround(currentFrame())?.label ?? 'A locked method';
  const isRefused =
    isRunnerLink(link) &&
    link.source.dataSource.driver === record.dataSource.driver &&
    !nodesOf(currentFrame()).some((node) => 'hooksOf' in node && node.hooksOf === runnerBehind(runner)) &&
    // The write is allowed if the application has begun a separate transaction for it on purpose. It is still rejected if that transaction
    // is only the one that `save()` begins automatically (`SAVE_OUTSIDE`).
    (own?.isOpen !== true || nodesOf(currentFrame()).includes(SAVE_OUTSIDE)) &&
    statementsOf(sql, link.family).some((each) => WRITE.test(each));
  if (!isRefused) {
    // The warning is logged once per data source of the locked call. The data source of the write can't remember that, because it may be a
    // copy that lives for only one request, as with `@avallone-io/rls`.
    (link.source ?? record).warnOnce(
      `${label} writes through a data source or query runner outside its transaction, so that write is neither fenced nor rolled ` +
        'back. Name that data source in the option transaction, or pass that query runner as an argument of the method. ' +
        'If you mean to write other rows outside, say so with outsideLocks().',
    );
    return undefined;
  }
  return call.node.refuse(
    new LockConfigurationError(
      `${label} writes through a query runner that is outside the lock's transaction, so a rollback would leave that write. ` +
        "The write was refused. Use an injected repository, or call the method inside that runner's " +
        'manager.transaction(…). If the write must outlive a rollback, send it in outsideLocks(). If you do use an ' +
        'injected repository, its provider may wrap the data source in a proxy or copy: provide the data source itself.',
      { key },
    ),
  );
}

const SAVE_OUTSIDE: TreeNode = { kind: 'step', isOver: false };

/**
 * Runs a `save()` or `remove()`. If the save runs outside the call's transaction, TypeORM begins a transaction for it. This marks the save,
 * so that {@link refusalOfOutsideWrite} doesn't take that transaction for one that the application has begun on purpose.
 */
export function markingSave<T>(manager: Manager, save: () => T): T {
  if (levelAround()?.joinsAllQueries !== true) return save();
  const runner = manager.queryRunner;
  const begins =
    runner === undefined
      ? levelAround(recordOf(sourceOf(manager))) === undefined
      : !isJoined(runner) && !runner.isTransactionActive;
  return begins ? runInside(SAVE_OUTSIDE, save) : save();
}

/** Creates the error for a write that uses the manager or query runner of a transaction after that transaction has ended. */
export function refusalOfLateWrite(transaction: Transaction): Error {
  if (!transaction.isCommitted) return transaction.refusal();
  return new LockNotOwnedError(
    `A write came too late: it uses the manager or query runner of the ${transaction.name}, which has ended. Await ` +
      'the write inside the locked method. To write after the commit, use an injected repository in afterCommit().',
    { key: transaction.firstKey },
  );
}
