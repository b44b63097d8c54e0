/**
 * What the patched `transaction()`, `save()` and `remove()` of an `EntityManager` do. Inside a transactional call, they must run in the
 * call's transaction, where TypeORM would begin another on a second connection. `../patches.ts` lists the patches.
 */
import { currentFrame, holderAround, runInside } from '../../../core/call-tree/frames.js';
import { hasKeptHolds } from '../../../core/call-tree/manual-transactions.js';
import { hasCode } from '../../../sql/failures.js';
import { DEADLOCK } from '../../../sql/mysql-family/mysql-family.js';
import { handleRegistry, levelOf, type HandleTarget } from '../../../transactions/handle-registry.js';
import type { Level } from '../../../transactions/state/level.js';
import { levelAround, Transaction } from '../../../transactions/state/transaction.js';
import { isJoined, recordOf, type DataSourceRecord } from '../internals/data-source-record.js';
import { sourceOf, type Manager, type ManagerMethod, type Runner } from '../internals/private-members.js';
import { sourceInUse } from '../internals/proxies.js';
import { applicationLinkOf } from '../joining/application-link.js';
import { unlessIndependent } from '../joining/independent-transactions.js';
import { managerContextsOf } from '../runners/manager-contexts.js';
import { SAVE_ALONE, SAVE_BESIDE } from '../runners/runner-data.js';
import { runnerLinkOf } from '../runners/runner-link.js';
import { aroundCallback } from './runner-methods.js';
import { savepointManager } from '../runners/savepoint-manager.js';

type Work = (manager: Manager) => Promise<unknown>;

/** @param request - the arguments of `transaction()`: its callback, perhaps after an isolation level */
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
  // The query runners of other databases are not patched, so the callback is all that shows the transaction.
  if (record.family === undefined)
    return new Transaction({ source: record, begunBy: 'application' }).ending.around(begin, work);
  const afresh = (): Promise<unknown> =>
    begin((own) => applicationLinkOf(own.queryRunner)?.run(() => work(own)) ?? work(own));
  const around = transactionAround(manager, record);
  if (around === undefined) return afresh();
  const { transaction, savepoint } = around;
  const runner = manager.queryRunner;
  if (runner === undefined)
    return runNested(around, request[0], unlessIndependent(transaction, work), afresh, true);
  const nest = (): Promise<unknown> => runNested(around, request[0], work, afresh, false);
  if (savepoint === undefined && isJoined(runner)) return nest();
  return runnerLinkOf(transaction).throughRunner(runner, savepoint ?? transaction.root, nest);
}

/** A manager has the proxy of its data source, if that proxy has created it. */
function recordOfManager(manager: Manager): DataSourceRecord {
  return recordOf(sourceInUse(sourceOf(manager)));
}

function hasOwnConnection({ queryRunner }: Manager): boolean {
  return queryRunner !== undefined && !isJoined(queryRunner);
}

/** The transaction in which `manager.transaction()` becomes a savepoint. */
function transactionAround(manager: Manager, record: DataSourceRecord): HandleTarget | undefined {
  const carried = manager.queryRunner && handleRegistry.get(manager.queryRunner);
  if (carried?.transaction.isOpen === true) return carried;
  if (hasOwnConnection(manager)) return undefined;
  const frame = levelAround(record);
  return frame?.joinsAllQueries === true ? { transaction: frame.transaction } : undefined;
}

/**
 * Runs work in a savepoint, or `afresh` if the transaction was committed first.
 *
 * @param isOfSource - whether TypeORM would have made a runner for it. Subscribers then get one too, and hear of its commit at the
 * call's end, unless the link `hasEvents`.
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
    // The application's own runner must keep its tenant, if the callback uses it.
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
  // This manager belongs to the savepoint in any async context. So does its `queryRunner`, if the callback itself reads that property.
  const manager = savepointManager(runner.manager, { transaction, savepoint: level });
  try {
    const running = transaction.enter(() => work(manager), false, level);
    const delayHooks = managerContextsOf(link.source).map((context) => context.hooksOf?.(manager));
    const result = await running;
    await (own?.commitTransaction() ?? link.commitNested(runner, level));
    if (transaction.isUnderLock) for (const delay of delayHooks) delay?.();
    return result;
  } catch (error) {
    // MySQL has rolled back everything, and would answer ROLLBACK TO only with a missing savepoint.
    const isLocked = transaction.hasLocks || holderAround(currentFrame()) !== undefined;
    if (isLocked && transaction.begunBy !== 'lock' && hasCode(error, DEADLOCK))
      transaction.fail(error as Error);
    await transaction.beforeRollback(level);
    await (own?.rollbackTransaction() ?? link.rollBackNested(runner, level)).catch(() => undefined);
    throw error;
  }
}

/**
 * Gives a `save()` or `remove()` its joined runner from outside, because only its promise tells that it has failed.
 *
 * In a transactional call, it creates no savepoint, which spares two round trips.
 */
export function runSave(manager: Manager, save: (manager: Manager) => Promise<unknown>): Promise<unknown> {
  const given = manager.queryRunner;
  if (isJoined(given)) return given.persist(() => save(manager));
  if (given !== undefined)
    return given.isTransactionActive ? save(manager) : runInside(SAVE_ALONE, () => save(manager));
  const record = recordOfManager(manager);
  const frame = levelAround(record);
  if (record.createJoinedRunner === undefined || frame?.joinsAllQueries !== true) {
    const mayJoin = frame?.transaction.isUnderLock === true || hasKeptHolds();
    return runInside(mayJoin ? SAVE_BESIDE : SAVE_ALONE, () => save(manager));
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
