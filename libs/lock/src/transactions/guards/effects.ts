/** What a statement does: as its client says, or else as far as its SQL shows. */
import type { Statement } from '../../contracts/data-layer.js';
import { isRead, mayRead, statementsOf, tableWrittenBy } from '../../sql/statements.js';

export function onlyReads(statement: Statement): boolean {
  if (typeof statement === 'string') return isRead(statement);
  return statement.writes !== 'unknown' && statement.writes.length === 0;
}

/** For a refusal, which must spare every read. So a function that a SELECT calls may write unnoticed. */
export function mayWriteRows(statement: Statement): boolean {
  if (onlyReads(statement)) return false;
  if (typeof statement !== 'string') return true;
  const parts = statementsOf(statement, statement.includes('`') ? 'mysql' : 'postgres');
  return parts.some((each) => !isRead(each) && !NO_WRITE.test(each));
}

/** How the statements begin that only read, or control a transaction or cursor. */
const NO_WRITE =
  /^[\s(]*(?:select|show|begin|start|set|reset|savepoint|release|commit|rollback|declare|fetch|close|explain(?![^]*\banalyze\b))\b|^\s*with\b(?![^]*\b(?:insert|update|delete|merge)\b)/i;

/** The tables of a write, in lower case. Undefined stands for unknown ones. */
export function tablesWrittenBy(statement: Statement): readonly (string | undefined)[] {
  if (typeof statement === 'string') return [tableWrittenBy(statement)];
  return statement.writes === 'unknown' ? [undefined] : statement.writes.map((name) => name.toLowerCase());
}

/** @param table - the name of a table or view, without quotes */
export function mayReadFrom(statement: Statement, table: string): boolean {
  if (typeof statement === 'string') return mayRead(statement, table);
  return statement.reads.some((name) => name.toLowerCase() === table.toLowerCase());
}
