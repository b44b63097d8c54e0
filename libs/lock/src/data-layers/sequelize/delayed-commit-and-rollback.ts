import type { QueryGate } from '../../contracts/data-layer.js';
import { runAt } from '../../core/call-tree/frames.js';
import { hasConnection } from '../../transactions/state/internal-statement-context.js';
import type { Transaction } from './sequelize-context.js';

/**
 * Delays a transaction's `commit()` and `rollback()` until its queued queries have run. Without the delay, both methods set `tx.finished`
 * at once, and Sequelize rejects even the queries that were already waiting.
 *
 * During the delay, `tx.finished` looks set to the application, but unset to the queued queries. If Sequelize itself sets it, as after a
 * deadlock, the queries see that too. Otherwise Sequelize's option `retry` would resend them without a transaction.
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
   * Wraps `commit()` or `rollback()` so that only the first of those calls is delayed. A second call goes straight to Sequelize's own
   * method, which throws because `tx.finished` is set. `runAt(undefined, …)` leaves the library's async context first, because inside that
   * context the library may hide `tx.finished` from Sequelize.
   */
  const once = (first: () => Promise<unknown>, native: () => Promise<unknown>) => (): Promise<unknown> =>
    (delayed ?? tx.finished) ? runAt(undefined, native) : first();
  // The application may call `commit()` or `rollback()` on a copy of the transaction object. This then sets `finished` on the copy too.
  // Otherwise Sequelize would accept later queries with the copy, and send them on a connection that is back in the pool.
  const shown = (end: () => Promise<unknown>) =>
    function (this: Transaction | undefined): Promise<unknown> {
      const isCopy = this !== tx && this?.sequelize === tx.sequelize;
      return isCopy ? end().finally(() => (this.finished = tx.finished)) : end();
    };
  tx.commit = shown(once(keep, commit));
  tx.rollback = shown(once(undo, rollback));
}
