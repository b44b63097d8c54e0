/** MySQL as a `SqlDatabase`: its error codes, the statements that store a fencing token, and helpers that limit a wait for a row. */
import { hasCode } from '../database-errors.js';
import {
  cancelQuery,
  countdown,
  DEADLOCK,
  deleteUnlocked,
  ENDED_EARLY,
  LOCK_WAIT_TIMEOUT,
  MIN_WAIT_MS,
  NOW,
  OWN_SESSION,
  QUERY_KILLED,
  quote,
  seconds,
  tagLock,
  upsertFence,
} from '../mysql-family/mysql-family.js';
import { hasRows, type ScriptSession } from '../statement-script.js';
import type { SqlDatabase } from '../sql-database.js';

export const LOCK_NOWAIT = 3572;

export const NOT_PREPARABLE = 1295;

/** The error code for a savepoint that doesn't exist. MySQL sends the same code for a missing stored procedure. */
export const NO_SUCH_SAVEPOINT = 1305;

export const MYSQL: SqlDatabase = {
  name: 'MySQL',
  id: 'mysql',
  failures: {
    busy: [LOCK_WAIT_TIMEOUT, LOCK_NOWAIT, QUERY_KILLED, 3024], // the last one: `MAX_EXECUTION_TIME` is over
    deadlock: [DEADLOCK],
    unsupported: [1064], // a syntax error
    schema: [1146, 1054, 1305, 1370, 1142, 1143, 1044], // no table, column, procedure or right
    value: [1292, 1366, 1267, 3854, 3988], // the text is no such value, or the column lacks one of its characters
  },
  family: 'mysql',
  now: NOW,
  deleteUnlocked,
  cancelQuery,
  readsTheOld: true,
  // Checks that the transaction is still open by setting and releasing a savepoint. Outside a transaction, a savepoint vanishes at once, so
  // the RELEASE fails.
  async beforeCommit(session) {
    await session.run('SAVEPOINT distributed_lock');
    return session.run('RELEASE SAVEPOINT distributed_lock').catch((cause: unknown) => {
      throw hasCode(cause, NO_SUCH_SAVEPOINT) ? new Error(ENDED_EARLY, { cause }) : cause;
    });
  },
  quote,
  fence: (table, fence, waitTime, isReadCommitted) => async (session) => {
    const read = `GREATEST(token, ${fence.token}) AS seen, fenced_by AS source, ${NOW} AS clock,
      ${OWN_SESSION}
      FROM ${table.path} WHERE id = '${fence.id}' FOR UPDATE`;
    const write = upsertFence(table, fence);
    // The row is locked by a SELECT only under READ COMMITTED. Under REPEATABLE READ, that SELECT would take a gap lock if the row is
    // missing, and the INSERTs for two new keys could then deadlock.
    const free = isReadCommitted ? await session.run(`SELECT ${read} SKIP LOCKED`) : [];
    if (hasRows(free)) return session.run(write).then(() => free);
    const left = countdown(waitTime);
    await whileWaiting(session, waitTime, async () => {
      if (isReadCommitted) await session.run(waitingSelect(read, left()));
      await session.run(`${write} ${WAITING_COMMENT}`, Math.max(left(), MIN_INSERT_MS));
    });
    return session.run(`SELECT ${read}`);
  },
};

/**
 * An SQL comment that is part of each statement that may wait for a lock, so that other sessions can find the statement in the process list
 * and cancel it.
 */
export const WAITING_COMMENT = '/* distributed_lock waits */';

/** The shortest time after which an INSERT into the lock table is cancelled. The INSERT may need this long even if nothing blocks it. */
export const MIN_INSERT_MS = 100;

/**
 * Builds a locking SELECT that the server ends after `waitTime`, precise to the millisecond. MySQL ignores the hint `MAX_EXECUTION_TIME`
 * inside stored procedures, and in all statements other than SELECT.
 *
 * @param query - the query without the word SELECT, from its columns up to and including FOR UPDATE
 */
export function waitingSelect(query: string, waitTime: number): string {
  if (waitTime <= 0) return `SELECT ${query} NOWAIT`;
  const limit = Math.min(Math.ceil(Math.max(waitTime, MIN_WAIT_MS)), 2 ** 31 - 1);
  return `SELECT /*+ MAX_EXECUTION_TIME(${limit}) */ ${query} ${WAITING_COMMENT}`;
}

/**
 * Runs `wait`, which sends statements that wait for a lock. Meanwhile the session's `innodb_lock_wait_timeout` is set slightly above
 * `waitTime`. If that timeout fired earlier, the waiter would lose its place in the queue. With `innodb_rollback_on_timeout`, it would also
 * lose its transaction.
 *
 * The session also holds a named lock (`GET_LOCK`) during the wait, so that other connections can find it even outside a transaction.
 */
export async function whileWaiting<T>(
  session: ScriptSession,
  waitTime: number,
  wait: () => Promise<T>,
): Promise<T> {
  const tag = session.tag === undefined ? undefined : tagLock(session.tag);
  const [take, release] =
    tag === undefined
      ? ['', '']
      : [`, @distributed_lock_tag = GET_LOCK(${tag}, 0)`, `, @distributed_lock_tag = RELEASE_LOCK(${tag})`];
  await session.run(
    `SET @distributed_lock_wait = @@innodb_lock_wait_timeout, SESSION innodb_lock_wait_timeout = ${seconds(waitTime) + 1}${take}`,
  );
  const restore = `SET SESSION innodb_lock_wait_timeout = @distributed_lock_wait, @distributed_lock_wait = NULL${release}`;
  const result = await wait().catch(async (error: unknown) => {
    // An error of this cleanup is ignored. If the connection has broken, the original error already says so.
    await session.run(restore).catch(() => undefined);
    throw error;
  });
  await session.run(restore);
  return result;
}
