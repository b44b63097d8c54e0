/** Reads statements that repeat the part in its argument, with each of the library's readers of SQL. */
import { changesMoreThanSettings } from '../../libs/lock/src/sql/connection-settings';
import { withCurrentRows } from '../../libs/lock/src/sql/mysql-family/locking-reads';
import { assignmentsOf } from '../../libs/lock/src/sql/mysql-family/user-variables';
import {
  endingStatementOf,
  hasUnquoted,
  isRead,
  MAY_SELECT,
  mayRead,
  namesIn,
  plainEndOf,
  readsNothing,
  tableWrittenBy,
} from '../../libs/lock/src/sql/sql-text-analysis';

function read(sql: string): boolean {
  for (const family of ['postgres', 'mysql'] as const)
    for (const reader of [endingStatementOf, plainEndOf, namesIn, changesMoreThanSettings])
      reader(sql, family);
  assignmentsOf(sql);
  readsNothing(sql);
  hasUnquoted(sql, MAY_SELECT, 'mysql');
  withCurrentRows(sql);
  mayRead(sql, tableWrittenBy(sql) ?? 'b');
  return isRead(sql);
}

// V8 compiles a pattern to suit one of the first texts that it meets.
for (let round = 0; round < 3; round += 1) read('SELECT n FROM a FOR UPDATE');

const part = process.argv[2];
const text = part.repeat(part.length === 1 ? 500_000 : 50_000);
for (const start of ['SELECT ', 'UPDATE ', 'SET @a = ', '']) read(`${start}${text} f(); COMMIT`);
const value = text.replace(/['\\]/g, '"');
console.log(
  JSON.stringify(['FOR UPDATE', 'INTO b'].map((end) => read(`SELECT 1, '${value}' FROM a ${end}`))),
);
