import type { QueryGate } from '../../contracts/data-layer.js';
import { runAt } from '../../core/call-tree/frames.js';
import { hasConnection } from '../../transactions/state/internal-statement-context.js';
import type { Transaction } from './sequelize-context.js';

/**
 * Delays a transaction's `commit()` and `rollback()` until its queued queries have run. Sequelize rejects queries as soon as either method
 * is called, even queries that already wait for the connection.
 *
 * The application sees `tx.finished` at once. A query that the commit or rollback waits for sees `finished` only when Sequelize itself sets
 * it, as after a deadlock. Sequelize then doesn't repeat that query by its option `retry`, which would store the write without a
 * transaction.
 */
export function delayEnd(tx: Transaction, gate: QueryGate<Transaction>): void {
  const [commit, rollback] = [tx.commit.bind(tx), tx.rollback.bind(tx)];
  /**
   * The commit or rollback that the application has requested, while it is delayed. It is cleared when Sequelize's own method is called, or
   * when Sequelize has rolled back by itself.
   */
  let delayed: 'commit' | 'rollback' | undefined;
  const set = (value: string | undefined): void => {
    delayed = undefined;
    Object.defineProperty(tx, 'finished', { value, writable: true });
  };
  const delay = (end: typeof delayed): void => {
    delayed = end;
    const get = (): string | undefined => (hasConnection() ? undefined : end);
    Object.defineProperty(tx, 'finished', { get, set, configurable: true, enumerable: true });
  };
  const now = (end: () => Promise<unknown>) => (): Promise<unknown> => {
    set(undefined);
    return end();
  };
  const undo = (): Promise<unknown> => {
    delay('rollback');
    return gate.query('ROLLBACK', now(rollback), now(rollback));
  };
  const keep = async (): Promise<unknown> => {
    delay('commit');
    try {
      await gate.beforeCommit();
      if (delayed !== 'commit')
        throw new Error('The transaction could not be committed: a deadlock has rolled it back.');
    } catch (error) {
      await undo().catch(() => undefined);
      throw error;
    }
    return now(commit)();
  };
  /**
   * Only the first `commit()` or `rollback()` is delayed. A second one goes to Sequelize, which rejects it because of `finished`. It runs
   * outside the library's async context, because `finished` is hidden from the code of a query that has the connection.
   */
  const once = (first: () => Promise<unknown>, native: () => Promise<unknown>) => (): Promise<unknown> =>
    (delayed ?? tx.finished) ? runAt(undefined, native) : first();
  // If `commit()` or `rollback()` is called on a copy of the transaction object, this sets `finished` on the copy, too. Otherwise Sequelize
  // would send the copy's later queries on a released connection.
  const shown = (end: () => Promise<unknown>) =>
    function (this: Transaction | undefined): Promise<unknown> {
      const isCopy = this !== tx && this?.sequelize === tx.sequelize;
      return isCopy ? end().finally(() => (this.finished = tx.finished)) : end();
    };
  tx.commit = shown(once(keep, commit));
  tx.rollback = shown(once(undo, rollback));
}
