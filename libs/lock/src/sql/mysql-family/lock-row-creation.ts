/**
 * The first lock of a key creates its row. Sessions that wait in an INSERT for an uncommitted row deadlock when that is rolled back,
 * and the server then rolls back their transactions. An open transaction can't be tried again, so it avoids that wait in two ways:
 *
 * 1. An application's transaction lets another connection create and commit the row.
 * 2. If a holder has inserted it already, one session at a time waits in the INSERT. The others wait for a named lock.
 *
 * MariaDB looks for deadlocks among row locks and among named locks, but not across both. So if a transaction in a deadlock waits for that
 * named lock, behind a third one, the deadlock lasts until a `waitTime` ends.
 */
import type { LockIdentity, LockTable } from '../lock-table.js';
import { hasRows, type Script, type ScriptSession } from '../statement-script.js';
import { literal, NOW } from './mysql-family.js';

/**
 * Creates the row of a lock over another connection, unless it exists. Resolves to whether it is committed now.
 *
 * @param withoutWait - sends an INSERT that fails soon if it has to wait
 */
export async function createRowAside(
  session: ScriptSession,
  { path }: LockTable,
  { id, name }: LockIdentity,
  withoutWait: (insert: string) => Script,
): Promise<boolean> {
  // This session shows no tag, so MySQL itself must end a wait for the table when `runAside` has given up. MariaDB needs no hint.
  const select = `SELECT /*+ SET_VAR(lock_wait_timeout = 5) */ 1 AS found FROM ${path} WHERE id = '${id}'`;
  const insert = `INSERT IGNORE INTO ${path} (id, name, token, fenced_by, taken_at)
    VALUES ('${id}', ${literal(name)}, 0, 'sequence', ${NOW})`;
  const create: Script = async (aside) => {
    const found = await aside.run(select);
    if (hasRows(found)) return found;
    // Both fail if another session has inserted it. That one may have committed since.
    await aside
      .run(`${select} FOR UPDATE NOWAIT`)
      .then(() => withoutWait(insert)(aside))
      .catch(() => undefined);
    return aside.run(select);
  };
  // The server may allow no further connection.
  return session.runAside(create).then(hasRows, () => false);
}
