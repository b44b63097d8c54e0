/** What the application's SQL does, as far as its text shows. What happens inside a function or procedure is unknown. */

/** MariaDB and MySQL quote and comment in their own way, and commit before DDL. */
export type SqlFamily = 'postgres' | 'mysql';

/** Texts, quoted names and comments. MariaDB runs a comment that begins with `!`, so only its marks count. */
const QUOTED: Readonly<Record<SqlFamily, RegExp>> = {
  postgres:
    /\bE'[^'\\]*(?:(?:\\.|'')[^'\\]*)*'|'[^']*'|"[^"]*"|(\$(?:[a-z_]\w*)?\$).*?\1|--[^\n]*|\/\*.*?\*\//gis,
  mysql:
    /'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|(?:--\s|#)[^\n]*|\/\*M?!\d*|\/\*.*?\*\/|\*\//gs,
};

function statementsOf(sql: string, family: SqlFamily): readonly string[] {
  return sql
    .replace(QUOTED[family], ' ')
    .split(';')
    .map((statement) => statement.trim())
    .filter((statement) => statement !== '');
}

/** The word of a text that is only a COMMIT or a ROLLBACK, apart from comments that a tracer has added. */
export function plainEndOf(sql: string, family: SqlFamily): 'COMMIT' | 'ROLLBACK' | undefined {
  if (typeof sql !== 'string' || !(sql.includes('COMMIT') || sql.includes('ROLLBACK'))) return undefined;
  const text = statementsOf(sql, family).join(';');
  return text === 'COMMIT' || text === 'ROLLBACK' ? text : undefined;
}

const QUERY = /^[\s(]*(?:SELECT|WITH|SHOW|EXPLAIN|DESCRIBE|VALUES|TABLE)\b/i;
const CHANGE = /\b(?:INTO|DELETE|MERGE|(?<!\b(?:FOR|KEY)\s+)UPDATE)\b/i;
/** `SELECT credit(7, 100)` is how PostgreSQL calls a function that writes. */
const FUNCTION_CALL =
  /^SELECT\s+(?:\*\s+FROM\s+)?(?!(?:pg_\w+|current_\w+|now|version|sleep|exists|generate_series)\b)[\w.]+\s*\((?!.*\bFROM\b)/is;

export function isRead(sql: string): boolean {
  // The usual queries of an ORM are decided without a copy of their text.
  if (/^(?:INSERT|UPDATE|DELETE)\b/i.test(sql)) return false;
  if (/^SELECT ["`][^;(]*$/i.test(sql) && !/\bINTO\b/i.test(sql)) return true;
  const statements = statementsOf(sql, sql.includes('`') ? 'mysql' : 'postgres');
  return (
    statements.length > 0 &&
    statements.every((each) => QUERY.test(each) && !CHANGE.test(each) && !FUNCTION_CALL.test(each))
  );
}

/** The table of a simple write, in lower case. Undefined for all other statements. */
export function tableWrittenBy(sql: string): string | undefined {
  const write =
    /^\s*(?:INSERT\s+INTO|UPDATE|DELETE\s+FROM)\s+(?:["`]?\w+["`]?\.)?["`]?(\w+)["`]?\s*(?:\(|SET\b|WHERE\b|VALUES\b|$)/i;
  return /;\s*\S/.test(sql) ? undefined : write.exec(sql)?.[1]?.toLowerCase();
}

/** @param table - the name of a table or view, without quotes */
export function mayRead(sql: string, table: string): boolean {
  return new RegExp(`(?<!\\w)${table.replace(/[$()*+.?[\\\]^{|}]/g, '\\$&')}(?!\\w)`, 'i').test(sql);
}

export function isSavepointStatement(sql: string): boolean {
  return /^\s*(?:SAVEPOINT|RELEASE|ROLLBACK\s+TO)\b/i.test(sql);
}

const ROLLBACK = String.raw`ROLLBACK(?!\s+(?:WORK\s+|TRANSACTION\s+)?TO\b)`;

// https://mariadb.com/kb/en/sql-statements-that-cause-an-implicit-commit/
const ENDING: Readonly<Record<SqlFamily, RegExp>> = {
  postgres: new RegExp(String.raw`^(COMMIT|END|ABORT|BEGIN|START|PREPARE\s+TRANSACTION|${ROLLBACK})\b`, 'i'),
  mysql: new RegExp(
    String.raw`^(?:SET\s+STATEMENT\b.*?\bFOR\s+|BEGIN\s+NOT\s+ATOMIC\s+)*(COMMIT|${ROLLBACK}|BEGIN(?=\s+WORK|$)|START|STOP|XA|` +
      String.raw`ALTER|RENAME|TRUNCATE|CREATE(?!\s+(?:OR\s+REPLACE\s+)?TEMPORARY\s+TABLE)|DROP(?!\s+(?:TEMPORARY|PREPARE))|` +
      String.raw`GRANT|REVOKE|LOCK|FLUSH|RESET|CHECK|OPTIMIZE|REPAIR|ANALYZE(?=\s+(?:\w+\s+)?TABLES?\b)|CACHE|LOAD\s+INDEX|` +
      String.raw`CHANGE|BACKUP|INSTALL|UNINSTALL|SHUTDOWN|SET(?=\s+(?:PASSWORD|DEFAULT\s+ROLE)\b|\b.*\bautocommit\s*:?=))\b`,
    'is',
  ),
};

/** The first word of a statement that would end the open transaction, or begin another. */
export function endingStatementOf(sql: string, family: SqlFamily): string | undefined {
  if (/^(?:SELECT|INSERT|UPDATE|DELETE)\b/i.test(sql) && !sql.includes(';')) return undefined;
  const [, , prepared] = /^\s*(?:EXECUTE\s+IMMEDIATE|PREPARE\s+\S+\s+FROM)\s+(['"])(.*)\1/is.exec(sql) ?? [];
  const statements = statementsOf(prepared ?? sql, family);
  // The body of such a function ends with END.
  const hasBody = statements.some((each) => /\bBEGIN\s+ATOMIC\b/i.test(each));
  return statements
    .map((each) => ENDING[family].exec(each)?.[1]?.toUpperCase())
    .find((word) => word !== undefined && !(hasBody && word === 'END'));
}

/** For MariaDB and MySQL: the same statements, but their queries read the newest rows instead of the transaction's snapshot. */
export function withCurrentRows(sql: string): string {
  const bare = sql.replace(QUOTED.mysql, (quoted) => ' '.repeat(quoted.length));
  let result = '';
  /** The SELECT inside the innermost parentheses: where it begins in the result, and its text without subqueries. */
  let select: { readonly start: number; text: string } | undefined;
  const around: (typeof select)[] = [];
  let isQuery = IS_QUERY.test(bare);
  // Each SELECT needs the clause itself: the subqueries of `exists()` and of `findOne()` with relations, and each part of a union.
  const endSelect = (isBeforeUnion: boolean): void => {
    if (isQuery && select !== undefined && /\bFROM\b/i.test(select.text) && !LOCKS.test(select.text)) {
      const locking = `${result.slice(select.start)}\nLOCK IN SHARE MODE`;
      result = result.slice(0, select.start) + (isBeforeUnion ? `(${locking}) ` : locking);
    }
    select = undefined;
  };
  let index = 0;
  for (const part of bare.split(/([();]|(?<![.@$])\b(?:SELECT|UNION|EXCEPT|INTERSECT)\b)/i)) {
    const isUnion = /^(?:UNION|EXCEPT|INTERSECT)$/i.test(part);
    if (isUnion || part === ')' || part === ';') endSelect(isUnion);
    if (part === ';') isQuery = IS_QUERY.test(bare.slice(index + 1));
    else if (part === ')') select = around.pop();
    else if (/^SELECT$/i.test(part)) select = { start: result.length, text: '' };
    else if (part === '(') {
      around.push(select);
      select = undefined;
    } else if (select !== undefined) select.text += ` ${part}`;
    result += sql.slice(index, (index += part.length));
  }
  endSelect(false);
  return result;
}

/** The subqueries of other statements read the newest rows anyway. */
const IS_QUERY = /^[\s(]*(?:SELECT|WITH)\b/i;
const LOCKS = /\b(?:FOR\s+(?:UPDATE|SHARE)|LOCK\s+IN)\b/i;
