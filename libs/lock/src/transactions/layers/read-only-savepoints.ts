/**
 * Inside a locked call on PostgreSQL, a nested transaction may send `SET TRANSACTION READ ONLY`. That mode can't be set back, and ends only
 * with the RELEASE of its savepoint. postgres.js never releases a savepoint, so the rest of the method would stay read-only. The library
 * therefore begins a second savepoint before such a statement, and releases it when the nested transaction ends.
 */
import { localSettingsOf, MODES } from '../../sql/postgres/local-settings.js';
import type { Level } from '../state/transaction-level.js';

type Send = (sql: string) => Promise<unknown>;

const SAVEPOINT = 'SAVEPOINT lock_modes';

const withModes = new WeakSet<Level>();

/**
 * Keeps a nested transaction's `SET TRANSACTION READ ONLY`, or another such mode, from outlasting the nested transaction. On PostgreSQL, a
 * mode ends only when its savepoint is released. So this begins an extra savepoint before such a statement, and `endModes` releases it.
 *
 * Call this before each statement on PostgreSQL, once the statement has the connection.
 */
export function confineModes(sql: string, newest: Level, send: Send): Promise<unknown> | undefined {
  if (!newest.ownsSettings || withModes.has(newest) || !localSettingsOf(sql, []).includes(MODES))
    return undefined;
  return send(SAVEPOINT).then(() => withModes.add(newest));
}

export function endModes(level: Level, send: Send): Promise<unknown> | undefined {
  return withModes.has(level) ? send(`RELEASE ${SAVEPOINT}`) : undefined;
}
