/**
 * An application may set its tenant in a wrapper of `startTransaction()`. A joined runner has no such wrapper, so a transaction for a second
 * tenant would run as the call's. Therefore the wrapper of a new runner, the **stand-in**, runs once that transaction's savepoint has begun.
 *
 * The stand-in begins nothing, and takes no connection. Its settings, and the statements that answer rows, go into the savepoint. The
 * others, such as the creation of a temporary table, have run at the start of the call.
 */
import { changesSettings } from '../../../sql/connection-settings.js';
import { answersRows, type SqlFamily } from '../../../sql/statements.js';
import type { DataSourceRecord } from '../data-source-record.js';
import { isConnected, runnerBehind, shadow, textOfQuery, type Runner } from '../private-members.js';

/** The stand-ins whose wrappers are running, and what replaces TypeORM's `query` for each. */
export const standIns = new WeakMap<Runner, Runner['query']>();

/** @param runner - the one that has begun the savepoint */
export async function runStartWrapper(
  source: DataSourceRecord,
  family: SqlFamily,
  runner: Runner,
): Promise<void> {
  const standIn = source.sampleRunner();
  // In a test, all code may get one runner. The patches don't know a facade, and would begin a real transaction.
  if (standIn === undefined || isConnected(standIn) || runnerBehind(standIn) !== standIn) return;
  standIns.set(standIn, (query, ...more) => {
    const sql = textOfQuery(query);
    const isSetting = changesSettings(sql, family) && !/^SET TRANSACTION\b/i.test(sql);
    return isSetting || answersRows(sql, family) ? runner.query(query, ...more) : Promise.resolve([]);
  });
  const restoreConnect = shadow(standIn, 'connect', () => runner.connect());
  standIn.data = { ...standIn.data, ...runner.data };
  try {
    await standIn.startTransaction();
  } finally {
    restoreConnect();
    standIns.delete(standIn);
  }
}
