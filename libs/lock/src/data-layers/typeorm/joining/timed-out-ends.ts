/**
 * `pg` never sends a statement that meets its `query_timeout` behind a slow query. If that was to end an application's transaction,
 * TypeORM would give the open transaction back to the pool, and the next user would commit it. So such a connection is ended at its
 * release. Until then it stays, because the application may repeat the statement on its query runner.
 */
import { Logger } from '../../../utils/logger.js';
import { isUnanswered } from '../../../transactions/state/failures.js';
import type { DriverConnection } from '../drivers/driver.js';
import { PG } from '../drivers/pg.js';
import type { Runner } from '../internals/private-members.js';

interface OpenTransaction {
  readonly connection: DriverConnection;
  /** The first ROLLBACK TO that has timed out, until it is repeated. */
  owed?: string;
  isRepeated?: boolean;
}

/** The transactions that may still be open. */
const unanswered = new WeakMap<Runner, OpenTransaction>();

/**
 * Passes the answer on.
 *
 * @param end - COMMIT, ROLLBACK, or the text of a ROLLBACK TO
 */
export async function watchEnd(runner: Runner, end: string, answer: Promise<unknown>): Promise<unknown> {
  const isPartial = end !== 'COMMIT' && end !== 'ROLLBACK';
  try {
    const result = await answer;
    const open = unanswered.get(runner);
    if (!isPartial) unanswered.delete(runner);
    else if (open?.owed === end) unanswered.set(runner, { connection: open.connection, isRepeated: true });
    return result;
  } catch (error) {
    if (!isUnanswered(error)) throw error;
    const connection = PG.wrap(await runner.connect());
    unanswered.set(runner, {
      connection,
      owed: unanswered.get(runner)?.owed ?? (isPartial ? end : undefined),
    });
    if (runner.isReleased) discardIfUnanswered(runner);
    // This one has no time-out, so the runner's later writes come after it.
    else if (end === 'ROLLBACK') connection.run(end).catch(() => undefined);
    throw error;
  }
}

/**
 * Fails a commit that would keep what the application has failed to undo. After a failed nested rollback, a newer TypeORM still counts
 * that savepoint, so its next commit is only the RELEASE of it. TypeORM 0.3.20 doesn't count it.
 */
export function discardIfRollbackOwed(runner: Runner, sql: string): void {
  const owed = unanswered.get(runner)?.owed;
  if (owed === undefined) return;
  if (sql === 'COMMIT' || (sql !== owed && sql === owed.replace('ROLLBACK TO', 'RELEASE')))
    discardIfUnanswered(runner);
}

/** Called when the runner is released. An outer rollback looks just like the repeat of a nested one, so it was allowed. */
export function warnIfLeftOpen(runner: Runner): void {
  if (unanswered.get(runner)?.isRepeated !== true) return;
  new Logger('DistributedLock').warn(
    "A nested rollback has timed out by pg's query_timeout, and TypeORM never ended the transaction around it. All its writes are " +
      'rolled back, also later ones that seemed to succeed. Set statement_timeout with ALTER ROLE instead: see docs/edge-cases/pools.md.',
  );
}

/** Called just before the runner's connection goes back to the pool. */
export function discardIfUnanswered(runner: Runner): void {
  void unanswered.get(runner)?.connection.destroy();
  unanswered.delete(runner);
}
