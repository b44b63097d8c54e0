/**
 * Creates a key's row in the lock table, when the key is locked for the first time.
 *
 * A plain INSERT could deadlock. If several sessions wait in an INSERT for the same uncommitted row, and that row is rolled back, the
 * server aborts their transactions. The library can't retry a transaction that was open before the lock was requested. So it prevents this
 * deadlock in two ways:
 *
 * - If the application has begun the transaction, a second connection inserts the row and commits it at once.
 * - If the row is inserted but not committed yet, only one session at a time may wait in the INSERT. The other sessions wait for a named
 *   lock (`GET_LOCK`).
 *
 * One limit remains. MariaDB doesn't detect a deadlock that involves both row locks and that named lock. Such a deadlock needs at least
 * three transactions, and lasts until the `waitTime` of one call is over.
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
