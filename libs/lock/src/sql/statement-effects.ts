/** Tells whether a statement reads or writes, and which tables. It uses the effects that the client reports, or else the SQL text. */
import type { Statement } from '../contracts/data-layer.js';
import {
  isRead,
  mayRead,
  PLAIN_WRITE,
  statementsOf,
  tableWrittenBy,
  type SqlFamily,
} from './sql-text-analysis.js';

export function onlyReads(statement: Statement): boolean {
  if (typeof statement === 'string') return isRead(statement);
  return statement.writes !== 'unknown' && statement.writes.length === 0;
}

/**
 * Decides whether a statement writes rows. The result is `maybe` for a SELECT that only calls a function, because the SQL doesn't show
 * whether the function writes: `SELECT sell()` may, and `SELECT md5('a')` doesn't.
 */
export function effectOf(statement: Statement, family?: SqlFamily): 'none' | 'maybe' | 'rows' {
  if (onlyReads(statement)) return 'none';
  if (typeof statement !== 'string' || PLAIN_WRITE.test(statement)) return 'rows';
  const parts = statementsOf(statement, family ?? (statement.includes('`') ? 'mysql' : 'postgres'));
  const rest = parts.filter((each) => !isRead(each) && !NO_ROWS.test(each));
  if (rest.length === 0) return 'none';
  return rest.every((each) => SELECT.test(each)) ? 'maybe' : 'rows';
}

const SELECT = /^[\s(]*SELECT\b|^WITH\b(?![^]*\b(?:INSERT|UPDATE|DELETE|MERGE)\b)/i;

/** Matches the statements that change no rows, because they only control a transaction, a cursor or the session. */
const NO_ROWS = new RegExp(
  String.raw`^(?:BEGIN|START|COMMIT|ROLLBACK|SAVEPOINT|RELEASE|DECLARE|FETCH|CLOSE|SHOW|EXPLAIN(?![^]*\bANALYZE\b)|` +
    String.raw`SET|RESET|DISCARD|USE|(?:UN)?LISTEN|UNLOCK|SELECT\s+(?:pg_catalog\.)?set_config|(?:SELECT|DO)\s+(?:GET|RELEASE)_\w*LOCKS?)\b`,
  'i',
);

/** The tables that a statement writes, in lower case. An undefined element means that the statement may write any table. */
export function tablesWrittenBy(statement: Statement): readonly (string | undefined)[] {
  if (typeof statement === 'string') return [tableWrittenBy(statement)];
  return statement.writes === 'unknown' ? [undefined] : statement.writes.map((name) => name.toLowerCase());
}

/**
 * Whether a statement may read from this table or view.
 *
 * @param table - its name, without quotes
 */
export function mayReadFrom(statement: Statement, table: string): boolean {
  if (typeof statement === 'string') return mayRead(statement, table);
  return statement.reads.some((name) => name.toLowerCase() === table.toLowerCase());
}
