/** A READ ONLY can't be set back, but ends with the RELEASE of its savepoint. postgres.js never releases one, so a scope gets a second. */
import { localSettingsOf, MODES } from '../../sql/postgres/local-settings.js';
import type { Level } from '../state/level.js';

type Send = (sql: string) => Promise<unknown>;

const SAVEPOINT = 'SAVEPOINT lock_modes';

const withModes = new WeakSet<Level>();

/** Runs before each statement on PostgreSQL, which has the connection. */
export function confineModes(sql: string, newest: Level, send: Send): Promise<unknown> | undefined {
  if (!newest.ownsSettings || withModes.has(newest) || !localSettingsOf(sql, []).includes(MODES))
    return undefined;
  return send(SAVEPOINT).then(() => withModes.add(newest));
}

export function endModes(level: Level, send: Send): Promise<unknown> | undefined {
  return withModes.has(level) ? send(`RELEASE ${SAVEPOINT}`) : undefined;
}
