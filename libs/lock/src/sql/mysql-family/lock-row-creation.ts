/**
 * Creates a key's row in the lock table, when the key is locked for the first time.
 *
 * If several sessions wait in an INSERT for the same uncommitted row, they deadlock when that row is rolled back, and the server rolls back
 * their transactions. The library can't retry a transaction that was already open before the lock, so it avoids that wait in two ways:
 *
 * - For a transaction that the application has begun, a second connection creates and commits the row.
 * - If a holder has already inserted the row, only one session at a time waits in the INSERT. The others wait for a named lock
 *   (`GET_LOCK`).
 *
 * MariaDB detects deadlocks among row locks and among named locks, but not across both kinds. So if a deadlock includes a transaction that
 * waits for that named lock, behind a third transaction, the deadlock lasts until a `waitTime` ends.
 */
import type { LockIdentity, LockTable } from '../lock-table.js';
import { hasRows, type Script, type ScriptSession } from '../statement-script.js';
import { literal, NOW } from './mysql-family.js';

/**
 * Creates a key's row in the lock table over a second connection, unless the row exists. Resolves to true if the row exists now and is
 * committed.
 *
 * @param withoutWait - sends an INSERT that fails soon if it has to wait
 */
export async function createRowAside(
  session: ScriptSession,
  { path }: LockTable,
  { id, name }: LockIdentity,
  withoutWait: (insert: string) => Script,
): Promise<boolean> {
  // The optimizer hint makes MySQL stop waiting for a locked table after five seconds. Without it, the query could hang in the server,
  // because the library can't cancel queries on the second connection that runs this one. MariaDB needs no hint.
  const select = `SELECT /*+ SET_VAR(lock_wait_timeout = 5) */ 1 AS found FROM ${path} WHERE id = '${id}'`;
  const insert = `INSERT IGNORE INTO ${path} (id, name, token, fenced_by, taken_at)
    VALUES ('${id}', ${literal(name)}, 0, 'sequence', ${NOW})`;
  const create: Script = async (aside) => {
    const found = await aside.run(select);
    if (hasRows(found)) return found;
    // The locking read and the INSERT both fail if another session has just inserted the row. The error is ignored and the row is read
    // again, because that session may have committed by now.
    await aside
      .run(`${select} FOR UPDATE NOWAIT`)
      .then(() => withoutWait(insert)(aside))
      .catch(() => undefined);
    return aside.run(select);
  };
  // Any failure resolves to false ("not created") instead of throwing, because the server may allow no second connection. The row is then
  // inserted in the transaction that wants the lock.
  return session.runAside(create).then(hasRows, () => false);
}
