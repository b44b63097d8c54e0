/**
 * The warnings of hooks that work in TypeORM alone, and can fail in a transactional call. None of them changes a result.
 *
 * Each is logged once per data source, and only for transactional calls.
 */
import { localSettingsOf, MODES } from '../../../sql/postgres/local-settings.js';
import { type SqlFamily, statementsOf } from '../../../sql/statements.js';

export const COMMIT_REPLACED =
  "Your code has replaced commitTransaction() on a query runner that it got in a transactional call. The call doesn't commit through " +
  'that runner, so your replacement never runs for that commit. Use afterCommit() instead: see docs/query-runners.md.';

export const DEPTH_WITH_OWN_DATA =
  'A subscriber has read transactionDepth at the commit of a query runner in a transactional call. That runner has its own data, and ' +
  "never has depth 1. If the subscriber waits for depth 1, it may miss the runner's events. Use dataSource.transaction() instead of " +
  'the runner: see docs/query-runners.md.';

export const ROLLBACK_WITH_SHARED_DATA =
  "A query runner in a transactional call has rolled back, and shares queryRunner.data with the call's other runners. If a subscriber " +
  'collects events there, it may drop or publish the wrong ones: see docs/query-runners.md.';

export const SETTING_STAYS =
  'A transaction inside a transactional call has changed a setting of the connection, such as a tenant. That transaction is only a ' +
  "savepoint on the call's connection, so the change can stay for the rest of the call. Begin that transaction in outsideLocks(), with " +
  'dataSource.transaction() or a new query runner: see docs/reference/tenants.md.';

/** Spares the usual queries a copy of their text. */
const MAY_CHANGE_SETTINGS = /set_config|:=|\bINTO\s+@|(?:^|;|\*\/)[ \t]*(?:SET|RESET|USE|DO)\b/im;

/** The modes of a transaction end with its savepoint, and MariaDB's `SET STATEMENT` ends with its statement. */
const CHANGE_OF_SETTINGS: Readonly<Record<SqlFamily, RegExp>> = {
  postgres: /^(?:SET\b(?!\s+(?:LOCAL\s+|SESSION\s+)?TRANSACTION)|RESET\b)|\bset_config\s*\(/i,
  mysql: /^(?:SET\b(?!\s+STATEMENT\b)|USE\b)|@[\w.$]+\s*:=|\bINTO\s+@/i,
};

/** Whether a text changes a setting of the connection. A change inside a stored function doesn't show. */
export function changesSettings(sql: string, family: SqlFamily): boolean {
  if (!MAY_CHANGE_SETTINGS.test(sql)) return false;
  if (statementsOf(sql, family).some((statement) => CHANGE_OF_SETTINGS[family].test(statement))) return true;
  // The body of a DO block is a quoted text.
  return family === 'postgres' && localSettingsOf(sql, []).some((name) => name !== MODES);
}
