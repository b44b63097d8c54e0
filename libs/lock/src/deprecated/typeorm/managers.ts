import * as nestTypeorm from '@nestjs/typeorm';
import type { EntityManager } from 'typeorm';
import { LockNotOwnedError } from '../../contracts/lock-error.js';
import type { LockRequest, LockStrategy } from '../../contracts/lock-strategy.js';
import type { LockTransactions, TransactionRequest } from '../../contracts/lock-transactions.js';
import { carriedBy, levelOf } from '../../transactions/carriers.js';
import { levelsAround } from '../../transactions/transaction.js';
import { isRunnerLink } from '../../data-layers/typeorm/joining/runner-link.js';
import type { CurrentManager } from '../../data-layers/typeorm/old-options.js';

/**
 * The entity manager of the lock's transaction around this call: the innermost one, or that of a data source.
 *
 * @throws {LockNotOwnedError} the call is in no such transaction, or it has ended.
 * @deprecated Use the data source's own manager and repositories. They join the transaction.
 */
export function currentEntityManager(dataSource?: string): EntityManager {
  for (const { transaction, joinsAllQueries } of levelsAround()) {
    const { link } = transaction;
    if (!isRunnerLink(link) || link.source.token === undefined || !joinsAllQueries) continue;
    if (dataSource !== undefined && link.source.token !== nestTypeorm.getDataSourceToken(dataSource))
      continue;
    if (transaction.isOpen)
      return link.source.dataSource.createQueryRunner().manager as unknown as EntityManager;
    break;
  }
  throw new LockNotOwnedError(
    `currentEntityManager() found no open transaction of a lock${dataSource === undefined ? '' : ` on the data source "${dataSource}"`}. ` +
      'Call it in a method with typeormLock() or transaction: true.',
  );
}

export function adaptTypeormLock(
  strategy: LockStrategy,
  currentManager: CurrentManager | undefined,
): LockStrategy {
  if (currentManager === undefined) return strategy;
  const acquire = strategy.acquire.bind(strategy);
  return Object.assign(strategy, {
    acquire: async (request: LockRequest) => inTransactionOf(currentManager, () => acquire(request)),
  });
}

export function adaptTypeormTransactions(
  transactions: LockTransactions,
  currentManager: CurrentManager | undefined,
): LockTransactions {
  const run = transactions.run.bind(transactions);
  transactions.run = (request, work) => inTransactionOf(currentManager, () => run(request, work));
  return transactions;
}

/** Translates fences of release 098ebc2, whose `name` is the key, and which may lack a token. */
export function withCurrentFences(request: TransactionRequest): TransactionRequest {
  const fences = request.fences
    .filter(({ token }) => token !== undefined)
    .map(({ key, name, token }) => ({ key: (name ?? key) as string, token }));
  return { ...request, fences };
}

/** Locks find most transactions by themselves. One that was begun by hand shows only in its manager. */
function inTransactionOf<T>(currentManager: CurrentManager | undefined, work: () => T): T {
  const carried = carriedBy([currentManager?.()?.queryRunner]);
  if (carried === undefined || carried.transaction.frame !== undefined) return work();
  return carried.transaction.enter(work, false, levelOf(carried));
}
