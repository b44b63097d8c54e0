/**
 * Handles a COMMIT or ROLLBACK that `pg` has never sent. That happens if the statement reaches its `query_timeout` while it waits behind a
 * slow query. TypeORM would then release the connection with the application's transaction still open, and the connection's next user would
 * commit that transaction. So such a connection is ended at its release. Until then it stays open, because the application may repeat the
 * statement on its query runner.
 */
import { Logger } from '../../../utils/logger.js';
import { isPgQueryTimeout } from '../../../transactions/state/statement-failures.js';
import type { DriverConnection } from '../drivers/driver.js';
import { PG } from '../drivers/pg.js';
import type { Runner } from '../internals/private-members.js';

interface OpenTransaction {
  readonly connection: DriverConnection;
  /**
   * The SQL of the first `ROLLBACK TO SAVEPOINT` that has run into `pg`'s `query_timeout`. It is cleared when the application repeats that
   * statement with success.
   */
  pendingRollback?: string;
  isRepeated?: boolean;
}

/** For each runner whose COMMIT or ROLLBACK has timed out, the transaction that may still be open. */
const timedOutEnds = new WeakMap<Runner, OpenTransaction>();

/**
 * Watches the response to a statement that ends a transaction or undoes a savepoint, and records a timeout. The response is passed on.
 *
 * @param end - COMMIT, ROLLBACK, or the text of a ROLLBACK TO
 */
export async function watchEnd(runner: Runner, end: string, response: Promise<unknown>): Promise<unknown> {
  const isPartial = end !== 'COMMIT' && end !== 'ROLLBACK';
  try {
    const result = await response;
    const open = timedOutEnds.get(runner);
    if (!isPartial) timedOutEnds.delete(runner);
    else if (open?.pendingRollback === end)
      timedOutEnds.set(runner, { connection: open.connection, isRepeated: true });
    return result;
  } catch (error) {
    if (!isPgQueryTimeout(error)) throw error;
    const connection = PG.wrap(await runner.connect());
    timedOutEnds.set(runner, {
      connection,
      pendingRollback: timedOutEnds.get(runner)?.pendingRollback ?? (isPartial ? end : undefined),
    });
    if (runner.isReleased) discardIfEndTimedOut(runner);
    // `pg` may never have sent the ROLLBACK that has timed out. The library repeats it without a timeout, so that the runner's later writes
    // don't run in the old transaction.
    else if (end === 'ROLLBACK') connection.run(end).catch(() => undefined);
    throw error;
  }
}

/**
 * Ends the connection before a commit that would store what a timed-out ROLLBACK TO should have undone. That commit can take two forms. A
 * newer TypeORM still counts the savepoint after its failed rollback, so the next commit is only the RELEASE of that savepoint. TypeORM
 * 0.3.20 doesn't count the savepoint, and sends a COMMIT.
 */
export function discardIfRollbackPending(runner: Runner, sql: string): void {
  const pendingRollback = timedOutEnds.get(runner)?.pendingRollback;
  if (pendingRollback === undefined) return;
  if (
    sql === 'COMMIT' ||
    (sql !== pendingRollback && sql === pendingRollback.replace('ROLLBACK TO', 'RELEASE'))
  )
    discardIfEndTimedOut(runner);
}

/**
 * Called when the runner is released. Warns if the outer transaction was never ended after a nested rollback timed out. The library can't
 * prevent that, because the outer rollback sends the same SQL as a repeat of the nested one.
 */
export function warnIfLeftOpen(runner: Runner): void {
  if (timedOutEnds.get(runner)?.isRepeated !== true) return;
  new Logger('DistributedLock').warn(
    "A nested rollback has timed out by pg's query_timeout, and TypeORM never ended the transaction around it. All its writes are " +
      'rolled back, also later ones that seemed to succeed. Set statement_timeout with ALTER ROLE instead: see docs/edge-cases/pools.md.',
  );
}

/**
 * Ends the runner's connection if its COMMIT or ROLLBACK has timed out, because its transaction may still be open. Called just before that
 * connection goes back to the pool.
 */
export function discardIfEndTimedOut(runner: Runner): void {
  void timedOutEnds.get(runner)?.connection.destroy();
  timedOutEnds.delete(runner);
}
