/** What a statement does: as its client says, or else as far as its SQL shows. */
import type { Statement } from '../contracts/data-layer.js';
import { isRead, mayRead, tableWrittenBy } from '../sql/statements.js';

export function onlyReads(statement: Statement): boolean {
  if (typeof statement === 'string') return isRead(statement);
  return statement.writes !== 'unknown' && statement.writes.length === 0;
}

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
