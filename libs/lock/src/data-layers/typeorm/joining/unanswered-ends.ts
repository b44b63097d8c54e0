/**
 * `pg` never sends a statement that meets its `query_timeout` behind a slow query. If that was to end an application's transaction,
 * TypeORM would give the open transaction back to the pool, and the next user would commit it. So such a connection is ended at its
 * release. Until then it stays, because the application may repeat the statement on its query runner.
 */
import { isUnanswered } from '../../../transactions/failures.js';
import type { DriverConnection } from '../drivers/driver.js';
import { PG } from '../drivers/pg.js';
import type { Runner } from '../private-members.js';

/** The connections whose transaction may still be open. */
const unanswered = new WeakMap<Runner, DriverConnection>();

export type End = 'COMMIT' | 'ROLLBACK' | 'ROLLBACK TO';

/** Passes the answer on. */
export async function watchEnd(runner: Runner, end: End, answer: Promise<unknown>): Promise<unknown> {
  try {
    const result = await answer;
    if (end !== 'ROLLBACK TO') unanswered.delete(runner);
    return result;
  } catch (error) {
    if (!isUnanswered(error)) throw error;
    const connection = PG.wrap(await runner.connect());
    unanswered.set(runner, connection);
    // After a failed ROLLBACK TO, TypeORM's next commit would only release that savepoint, and report success.
    if (end === 'ROLLBACK TO' || runner.isReleased) discardIfUnanswered(runner);
    // This one has no time-out, so the runner's later writes come after it.
    else if (end === 'ROLLBACK') connection.run(end).catch(() => undefined);
    throw error;
  }
}

/** Called just before the runner's connection goes back to the pool. */
export function discardIfUnanswered(runner: Runner): void {
  void unanswered.get(runner)?.destroy();
  unanswered.delete(runner);
}
