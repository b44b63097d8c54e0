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
   * The SQL of a `ROLLBACK TO SAVEPOINT` that has run into `pg`'s `query_timeout`, so that the savepoint's writes may not be undone. Only
   * the first such statement is kept. It is cleared when the application repeats it successfully.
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
 * Ends the connection if `sql` would commit writes that should have been undone, because their `ROLLBACK TO SAVEPOINT` has timed out.
 *
 * In that state, TypeORM 0.3.20 commits with `COMMIT`. Newer versions still consider the savepoint open, and send `RELEASE SAVEPOINT`
 * instead. So both statements are checked.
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
 * Warns if a runner is released with its transaction still open, after a nested rollback has timed out. TypeORM then still considers the
 * savepoint open, so the outer rollback only sends `ROLLBACK TO SAVEPOINT` again. The library can't prevent that, because a retry of the
 * nested rollback looks the same.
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
