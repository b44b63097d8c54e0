/**
 * Rejects `REQUIRES_NEW` and `NESTED` of `typeorm-transactional` where they can't work. Both request a transaction that survives the
 * rollback of the outer one. Inside the transaction of a locked method they get only a savepoint, which can't survive that. So the library
 * fails such a transaction if it writes.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import type { Manager } from '../internals/private-members.js';
import { managerContextsOf } from '../runners/manager-contexts.js';
import { runnerLinkOf } from '../runners/runner-link.js';

type Work = (manager: Manager) => Promise<unknown>;

/**
 * Wraps the callback of a `dataSource.transaction()` inside a locked method. The wrapper throws if the callback has written under
 * `REQUIRES_NEW` or `NESTED` of `typeorm-transactional`. Those modes promise a separate commit, but inside the lock's transaction they get
 * only a savepoint.
 *
 * The mode can't be read here. The wrapper recognises these two modes because only they replace the current manager of
 * `typeorm-transactional`.
 */
export function rejectIndependentWrites(transaction: Transaction, work: Work): Work {
  const { source } = runnerLinkOf(transaction);
  const context = managerContextsOf(source).find((each) => each === source.transactionalContext);
  if (context === undefined || (context.manager() ?? undefined) === undefined) return work;
  const around = transaction.level;
  return async (manager) => {
    const { level } = transaction;
    const running = work(manager);
    const isIndependent = context.manager() === manager;
    const result = await running;
    if (!isIndependent || !level.hasStored) return result;
    throw around.refuse(
      new LockConfigurationError(
        `A transaction with REQUIRES_NEW or NESTED has written inside the ${transaction.name}, where it can't commit ` +
          'on its own: a rollback of the locked call would undo it too. So the inner transaction was rolled back. If it must ' +
          'commit on its own, call its method in outsideLocks(), as in await outsideLocks(() => this.audit()). If it may ' +
          'share the fate of the locked call, use dataSource.manager.transaction(…) instead.',
        { key: transaction.firstKey },
      ),
    );
  };
}
