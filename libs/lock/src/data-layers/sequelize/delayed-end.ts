import type { QueryGate } from '../../contracts/data-layer.js';
import { hasConnection } from '../../transactions/handle-gate.js';
import type { Transaction } from './sequelize-context.js';

/** The transactions that show the application their end, but have not told Sequelize yet. */
const ending = new WeakSet<Transaction>();

/** The options of a query in a transaction. They let it pass Sequelize's check of `finished` if the end waits for it. */
export function sendingIn(tx: Transaction): {
  readonly transaction: Transaction;
  readonly completesTransaction?: true;
} {
  const isAwaited = !tx.parent && (!tx.finished || ending.has(tx)) && hasConnection();
  return isAwaited ? { transaction: tx, completesTransaction: true } : { transaction: tx };
}

/**
 * Makes `commit()` and `rollback()` wait at the gate, because Sequelize refuses queries from their start on, also those that wait for
 * the connection. `finished` is still set at once.
 */
export function delayEnd(tx: Transaction, gate: QueryGate<Transaction>): void {
  const [commit, rollback] = [tx.commit.bind(tx), tx.rollback.bind(tx)];
  const now = (end: () => Promise<unknown>) => (): Promise<unknown> => {
    ending.delete(tx);
    tx.finished = undefined;
    return end();
  };
  const undo = (): Promise<unknown> => {
    ending.add(tx);
    tx.finished = 'rollback';
    return gate.query('ROLLBACK', now(rollback), now(rollback));
  };
  const keep = async (): Promise<unknown> => {
    ending.add(tx);
    tx.finished = 'commit';
    try {
      await gate.beforeCommit();
      if (tx.finished !== 'commit')
        throw new Error('The transaction could not be committed: a deadlock has rolled it back.');
    } catch (error) {
      await undo().catch(() => undefined);
      throw error;
    }
    return now(commit)();
  };
  // A copy of the handle must show the end too, or Sequelize would send its later queries on a released connection.
  const shown = (end: () => Promise<unknown>) =>
    function (this: Transaction | undefined): Promise<unknown> {
      const isCopy = this !== tx && this?.sequelize === tx.sequelize;
      return isCopy ? end().finally(() => (this.finished = tx.finished)) : end();
    };
  tx.commit = shown(() => (tx.finished ? commit() : keep()));
  tx.rollback = shown(() => (tx.finished ? rollback() : undo()));
}
