import type { QueryGate } from '../../contracts/data-layer.js';
import { runAt } from '../../core/call-tree/frames.js';
import { hasConnection } from '../../transactions/state/internal-statement-context.js';
import type { Transaction } from './sequelize-context.js';

/**
 * Makes `commit()` and `rollback()` wait at the gate, because Sequelize rejects queries as soon as either method is called, even queries
 * that already wait for the connection.
 *
 * The application sees `finished` at once. A query that the end waits for sees it only when Sequelize itself sets it, as after a
 * deadlock. Sequelize then refuses to repeat that query by its option `retry`, which would store the write without a transaction.
 */
export function delayEnd(tx: Transaction, gate: QueryGate<Transaction>): void {
  const [commit, rollback] = [tx.commit.bind(tx), tx.rollback.bind(tx)];
  /** The end that the application has requested, until Sequelize is told of it, or has rolled back by itself. */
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
  /** Sequelize rejects a second end. It must see `finished` for that, also if a query requests that end. */
  const once = (first: () => Promise<unknown>, native: () => Promise<unknown>) => (): Promise<unknown> =>
    (delayed ?? tx.finished) ? runAt(undefined, native) : first();
  // A copy of the handle must show the end too, or Sequelize would send its later queries on a released connection.
  const shown = (end: () => Promise<unknown>) =>
    function (this: Transaction | undefined): Promise<unknown> {
      const isCopy = this !== tx && this?.sequelize === tx.sequelize;
      return isCopy ? end().finally(() => (this.finished = tx.finished)) : end();
    };
  tx.commit = shown(once(keep, commit));
  tx.rollback = shown(once(undo, rollback));
}
