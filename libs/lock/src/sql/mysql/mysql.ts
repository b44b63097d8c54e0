/** MySQL as a `SqlDatabase`: its error codes, the statements that write a fence, and helpers that limit a wait for a row. */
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

/** MySQL sends the same code for a missing procedure. */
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
  // Outside a transaction, a savepoint ends with its own statement.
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
    // Under REPEATABLE READ, a SELECT locks the gap of a missing row, and the inserts of two new keys deadlock.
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

/** Stands in each statement that may wait for a lock, so that other sessions can find and cancel it. */
export const WAITING_COMMENT = '/* distributed_lock waits */';

/** The time that an INSERT itself may need. It must not be cancelled before that. */
export const MIN_INSERT_MS = 100;

/**
 * A SELECT whose wait the server ends to the millisecond. It ignores that limit in procedures, and in all other statements.
 *
 * @param query - from the columns to FOR UPDATE
 */
export function waitingSelect(query: string, waitTime: number): string {
  if (waitTime <= 0) return `SELECT ${query} NOWAIT`;
  const limit = Math.min(Math.ceil(Math.max(waitTime, MIN_WAIT_MS)), 2 ** 31 - 1);
  return `SELECT /*+ MAX_EXECUTION_TIME(${limit}) */ ${query} ${WAITING_COMMENT}`;
}

/**
 * Moves the session's own limit behind `waitTime` for these statements. It would cost a waiter its position, and with
 * `innodb_rollback_on_timeout` its transaction. Meanwhile the session shows its tag, also outside of a transaction.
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
    // The end of the connection is told by the first error.
    await session.run(restore).catch(() => undefined);
    throw error;
  });
  await session.run(restore);
  return result;
}
