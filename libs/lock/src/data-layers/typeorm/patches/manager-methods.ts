/**
 * The bodies of the patched `transaction()`, `save()` and `remove()` of an `EntityManager`. Inside a locked method with `transaction: true`
 * or `typeormLock()`, these methods must run in the call's transaction. TypeORM alone would begin another transaction on a second
 * connection. `patches.ts` lists the patches.
 */
import { currentFrame, holderAround, runInside } from '../../../core/call-tree/frames.js';
import { hasKeptHolds } from '../../../core/call-tree/manual-transactions.js';
import { hasCode } from '../../../sql/database-errors.js';
import { DEADLOCK } from '../../../sql/mysql-family/mysql-family.js';
import { handleRegistry, levelOf, type HandleTarget } from '../../../transactions/handle-registry.js';
import type { Level } from '../../../transactions/state/transaction-level.js';
import { levelAround, Transaction } from '../../../transactions/state/transaction.js';
import { isJoined, recordOf, type DataSourceRecord } from '../internals/data-source-record.js';
import { sourceOf, type Manager, type ManagerMethod, type Runner } from '../internals/private-members.js';
import { sourceInUse } from '../internals/proxy-unwrapping.js';
import { applicationLinkOf } from '../joining/application-link.js';
import { rejectIndependentWrites } from '../joining/independent-transactions.js';
import { managerContextsOf } from '../runners/manager-contexts.js';
import { STANDALONE_SAVE, SAVE_BESIDE_TRANSACTION } from '../runners/runner-data.js';
import { runnerLinkOf } from '../runners/runner-link.js';
import { aroundCallback } from './runner-methods.js';
import { savepointManager } from '../runners/savepoint-entity-manager.js';

type Work = (manager: Manager) => Promise<unknown>;

/**
 * The patched `manager.transaction()`. It begins an ordinary transaction that the library tracks, or a savepoint if the code must stay
 * inside an open transaction.
 *
 * @param request - the arguments of `transaction()`: its callback, perhaps after an isolation level
 */
export function runTransaction(
  manager: Manager,
  native: ManagerMethod,
  request: unknown[],
): Promise<unknown> {
  const record = recordOfManager(manager);
  const work = request.find((each): each is Work => typeof each === 'function');
  if (work === undefined || !record.isPatched) return native.apply(manager, request);
  const begin = (inside: Work): Promise<unknown> =>
    aroundCallback(() =>
      native.apply(
        isJoined(manager.queryRunner) ? record.dataSource.createEntityManager() : manager,
        request.with(request.indexOf(work), inside),
      ),
    );
  // `family` is undefined for databases other than PostgreSQL, MySQL and MariaDB. The library doesn't see their queries, so it tracks the
  // transaction only by wrapping its callback.
  if (record.family === undefined)
    return new Transaction({ source: record, begunBy: 'application' }).ending.runInCallback(begin, work);
  const afresh = (): Promise<unknown> =>
    begin((own) => applicationLinkOf(own.queryRunner)?.run(() => work(own)) ?? work(own));
  const around = transactionAround(manager, record);
  if (around === undefined) return afresh();
  const { transaction, savepoint } = around;
  const runner = manager.queryRunner;
  if (runner === undefined)
    return runNested(around, request[0], rejectIndependentWrites(transaction, work), afresh, true);
  const nest = (): Promise<unknown> => runNested(around, request[0], work, afresh, false);
  if (savepoint === undefined && isJoined(runner)) return nest();
  return runnerLinkOf(transaction).throughRunner(runner, savepoint ?? transaction.root, nest);
}

/** The record of a manager's data source. If a proxy of the data source has created the manager, the manager refers to that proxy. */
function recordOfManager(manager: Manager): DataSourceRecord {
  return recordOf(sourceInUse(sourceOf(manager)));
}

function hasOwnConnection({ queryRunner }: Manager): boolean {
  return queryRunner !== undefined && !isJoined(queryRunner);
}

/**
 * Finds the open transaction in which this `manager.transaction()` must become a savepoint. Undefined if it must begin a real transaction.
 */
function transactionAround(manager: Manager, record: DataSourceRecord): HandleTarget | undefined {
  const handleTarget = manager.queryRunner && handleRegistry.get(manager.queryRunner);
  if (handleTarget?.transaction.isOpen === true) return handleTarget;
  if (hasOwnConnection(manager)) return undefined;
  const frame = levelAround(record);
  return frame?.joinsAllQueries === true ? { transaction: frame.transaction } : undefined;
}

/**
 * Runs the callback of a nested `transaction()` in a savepoint.
 *
 * @param afresh - begins an ordinary transaction. It is called instead if the outer transaction commits before the savepoint can begin.
 * @param isOfSource - true for `dataSource.transaction()`, false for `manager.transaction()`. As in plain TypeORM, only the former gives
 *   subscribers a new `event.queryRunner`. Its commit event is delayed until the locked call ends. The outer runner is reused, though, if
 *   subscribers may already have collected events on it, so that the events stay in order.
 */
async function runNested(
  around: HandleTarget,
  isolation: unknown,
  work: Work,
  afresh: () => Promise<unknown>,
  isOfSource: boolean,
): Promise<unknown> {
  const link = runnerLinkOf(around.transaction);
  const { transaction } = link;
  const { createJoinedRunner, dataSource } = link.source;
  const needsRunner =
    isOfSource &&
    // The nested transaction needs its own query runner in either of two cases:
    // - There are subscribers, which expect a new `event.queryRunner` for each `dataSource.transaction()`.
    // - The application has begun the outer transaction, and may still use the outer runner inside the callback. Two runners let the
    //   library give each query the session settings, such as a tenant id, of the right transaction.
    (dataSource.subscribers.length > 0 || link.begunBy === 'application') &&
    transaction.isOpen &&
    !link.hasWrappedEnd &&
    !link.hasEvents;
  const own = needsRunner ? createJoinedRunner?.(transaction) : undefined;
  const runner = own ?? link.runnerAt(levelOf(around));
  const onBegun = (begun: Level): void => void (begun.ownsSettings = isOfSource);
  const level = await (own?.begin(isolation, false) ??
    link.beginNested(runner, isolation, levelOf(around), false, onBegun));
  if (level === undefined) return afresh();
  // The queries of this manager go into the savepoint, even from a callback that has lost the async context. The same holds for
  // `manager.queryRunner`, if that callback itself reads the property.
  const manager = savepointManager(runner.manager, { transaction, savepoint: level });
  try {
    const running = transaction.enter(() => work(manager), false, level);
    const delayHooks = managerContextsOf(link.source).map((context) => context.hooksOf?.(manager));
    const result = await running;
    await (own?.commitTransaction() ?? link.commitNested(runner, level));
    if (transaction.isUnderLock) for (const delay of delayHooks) delay?.();
    return result;
  } catch (error) {
    // A deadlock makes MySQL roll back the whole transaction, and not only this savepoint. So the library marks the whole transaction as
    // failed, with the deadlock as the cause. A ROLLBACK TO SAVEPOINT would only report that the savepoint is missing.
    const isLocked = transaction.hasLocks || holderAround(currentFrame()) !== undefined;
    if (isLocked && transaction.begunBy !== 'lock' && hasCode(error, DEADLOCK))
      transaction.fail(error as Error);
    await transaction.beforeRollback(level);
    await (own?.rollbackTransaction() ?? link.rollBackNested(runner, level)).catch(() => undefined);
    throw error;
  }
}

/**
 * Runs a `save()` or `remove()`.
 *
 * Inside a locked method with a transaction, the save runs directly in that transaction. It gets no savepoint, which spares two round
 * trips. So if the save fails halfway, the whole locked call must fail. To notice that, this function creates the save's query runner
 * itself, and lets that runner watch the save's promise.
 */
export function runSave(manager: Manager, save: (manager: Manager) => Promise<unknown>): Promise<unknown> {
  const given = manager.queryRunner;
  if (isJoined(given)) return given.persist(() => save(manager));
  if (given !== undefined)
    return given.isTransactionActive ? save(manager) : runInside(STANDALONE_SAVE, () => save(manager));
  const record = recordOfManager(manager);
  const frame = levelAround(record);
  if (record.createJoinedRunner === undefined || frame?.joinsAllQueries !== true) {
    const mayJoin = frame?.transaction.isUnderLock === true || hasKeptHolds();
    return runInside(mayJoin ? SAVE_BESIDE_TRANSACTION : STANDALONE_SAVE, () => save(manager));
  }
  const runner = record.dataSource.createQueryRunner();
  const joined = Object.create(manager, { queryRunner: { value: runner } }) as Manager;
  return saveAndRelease(joined, runner, save);
}

async function saveAndRelease(
  manager: Manager,
  runner: Runner,
  save: (manager: Manager) => Promise<unknown>,
): Promise<unknown> {
  try {
    return await runSave(manager, save);
  } finally {
    await runner.release();
  }
}
