/**
 * Finds out what the application's SQL does, as far as its text shows. The results are guesses: a stored function or trigger may do more.
 * Each function here takes time in proportion to the text, and accepts any text.
 */

import { oncePerText } from './last-text-cache.js';

/**
 * The SQL syntax of a database. `mysql` includes MariaDB: both have their own quotes and comments, and commit the open transaction before
 * DDL.
 */
export type SqlFamily = 'postgres' | 'mysql';

/**
 * Matches the start of a string, a quoted name or a comment. MySQL and MariaDB execute the content of a comment that begins with `!`. So
 * for such a comment only the delimiters are skipped, and the content is analyzed like any other SQL.
 */
const OPENING: Readonly<Record<SqlFamily, RegExp>> = {
  postgres: /\bE'|['"]|\$(?:[a-z_]\w*)?\$|--|\/\*/gi,
  mysql: /['"`#]|--(?=\s)|\/\*M?!\d*|\/\*|\*\//g,
};

/** The start and end of a string, a quoted name or a comment within a piece of SQL. */
type QuotedPart = readonly [start: number, end: number];

/** Finds the first string, quoted name or comment from a position on. Undefined if there is none, or if it is never closed. */
function nextQuotedPart(sql: string, from: number, family: SqlFamily): QuotedPart | undefined {
  const opening = OPENING[family];
  opening.lastIndex = from;
  if (!opening.test(sql)) return undefined;
  const inside = opening.lastIndex;
  // Ordinary '…' strings are recognized without `exec`. A long statement has thousands of them, and the array that `exec` creates for each
  // would triple the time of the scan.
  const isPlainText = sql[inside - 1] === "'" && sql[inside - 2] !== 'E' && sql[inside - 2] !== 'e';
  opening.lastIndex = from;
  const delimiter = isPlainText ? "'" : (opening.exec(sql)?.[0] ?? '');
  const end = endOfQuoted(sql, delimiter, inside, family);
  return end === undefined ? undefined : [inside - delimiter.length, end];
}

/** The strings, quoted names and comments of a text, up to one that is never closed. It reads only as far as the caller iterates. */
export function* quotedPartsOf(sql: string, family: SqlFamily): Generator<QuotedPart, undefined> {
  for (let part = nextQuotedPart(sql, 0, family); part; part = nextQuotedPart(sql, part[1], family))
    yield part;
}

/** The same text, with spaces in place of its strings, quoted names and comments. */
export function withoutQuoted(sql: string, family: SqlFamily): string {
  let bare = '';
  for (const [start, end] of quotedPartsOf(sql, family))
    bare += sql.slice(bare.length, start) + ' '.repeat(end - start);
  return bare + sql.slice(bare.length);
}

/**
 * Whether a word occurs outside the strings, quoted names and comments of this SQL. For speed, this doesn't copy the SQL, and stops
 * scanning soon after the first such occurrence.
 */
export function hasUnquoted(sql: string, word: RegExp, family: SqlFamily): boolean {
  const parts = quotedPartsOf(sql, family);
  let part: QuotedPart | undefined = [0, 0];
  for (const { index } of sql.matchAll(new RegExp(word, 'gi'))) {
    while (part !== undefined && part[1] <= index) part = parts.next().value;
    if (part === undefined || index < part[0]) return true;
  }
  return false;
}

/**
 * The position after the end of the string, quoted name or comment that `delimiter` has opened just before `start`. Undefined if it is
 * never closed.
 */
function endOfQuoted(sql: string, delimiter: string, start: number, family: SqlFamily): number | undefined {
  if (delimiter === "'")
    return family === 'mysql' ? afterEscaped(sql, delimiter, start) : after(sql, delimiter, start);
  if (delimiter === '--' || delimiter === '#') return after(sql, '\n', start) ?? sql.length;
  if (delimiter === '/*') return after(sql, '*/', start);
  if (delimiter.includes('*')) return start;
  const hasEscapes = family === 'mysql' ? delimiter === '"' : delimiter.endsWith("'");
  return hasEscapes ? afterEscaped(sql, delimiter.slice(-1), start) : after(sql, delimiter, start);
}

function after(sql: string, closing: string, start: number): number | undefined {
  const index = sql.indexOf(closing, start);
  return index < 0 ? undefined : index + closing.length;
}

/**
 * The position after the closing quote of a string with escapes. A quote doesn't close the string if it is doubled, or follows an odd
 * number of backslashes.
 */
function afterEscaped(sql: string, quote: string, start: number): number | undefined {
  for (let index = sql.indexOf(quote, start); index >= 0; index = sql.indexOf(quote, index + 1)) {
    let backslashes = 0;
    while (sql[index - backslashes - 1] === '\\') backslashes += 1;
    if (backslashes % 2 === 1) continue;
    if (sql[index + 1] !== quote) return index + 1;
    index += 1;
  }
  return undefined;
}

/**
 * Splits SQL into its statements, and blanks out all strings, quoted names and comments. Patterns then can't match inside those parts, and
 * a long list of values becomes short.
 *
 * Each part becomes two spaces. With one space, the words around it could join into a phrase such as `ROLLBACK TO` that the SQL doesn't
 * have.
 */
export function statementsOf(sql: string, family: SqlFamily): readonly string[] {
  return SPLITTERS[family](sql);
}

const SPLITTERS = {
  postgres: oncePerText((sql) => split(sql, 'postgres')),
  mysql: oncePerText((sql) => split(sql, 'mysql')),
};

function split(sql: string, family: SqlFamily): readonly string[] {
  const unquoted: string[] = [];
  let from = 0;
  for (let part = nextQuotedPart(sql, from, family); part; part = nextQuotedPart(sql, from, family)) {
    unquoted.push(sql.slice(from, part[0]));
    from = part[1];
  }
  unquoted.push(sql.slice(from));
  return unquoted
    .join('  ')
    .split(';')
    .map((statement) => statement.trim())
    .filter((statement) => statement !== '');
}

/** Returns 'COMMIT' or 'ROLLBACK' if the SQL consists only of that word, apart from comments that a tracing library may have added. */
export function plainEndOf(sql: string, family: SqlFamily): 'COMMIT' | 'ROLLBACK' | undefined {
  if (sql === 'COMMIT' || sql === 'ROLLBACK') return sql;
  if (!sql.includes('COMMIT') && !sql.includes('ROLLBACK')) return undefined;
  const text = statementsOf(sql, family).join(';');
  return text === 'COMMIT' || text === 'ROLLBACK' ? text : undefined;
}

const QUERY = /^[\s(]*(?:SELECT|WITH|SHOW|EXPLAIN|DESCRIBE|VALUES|TABLE)\b/i;
/**
 * Matches a keyword that makes a query write, but not the UPDATE of `FOR UPDATE`. The lookbehind comes after the word for speed. Otherwise
 * V8 may try it at each space that has replaced a string.
 */
const CHANGE = /\b(?:INTO|DELETE|MERGE|UPDATE(?<!\b(?:FOR|KEY)\s+UPDATE))\b/i;
/**
 * A regex alternation of built-in database functions that applications call in a bare SELECT, such as `SELECT now()`. None changes a row.
 */
const BUILT_IN =
  String.raw`(?:pg|current|txid|utc|inet|uuid|gen_random)_[\w.]+|(?:clock|statement|transaction|unix)_timestamp|now|sysdate|` +
  'cur(?:date|time)|version|sleep|exists|generate_series|unnest|uuid(?:v[47])?|rand(?:om)?|connection_id|database|schema|user|' +
  'last_insert_id|row_count|found_rows|lastval|currval|to_regclass';
/** Matches a SELECT that only calls a function of the application, such as `SELECT credit(7, 100)`. Such a function may write. */
const FUNCTION_CALL = new RegExp(
  String.raw`^SELECT\s+(?:\*\s+FROM\s+)?(?!(?:${BUILT_IN})\s*\()[\w.]+\s*\((?!.*\bFROM\b)`,
  'is',
);

/**
 * Matches the start of a query that an ORM has generated, such as `SELECT "Stock"."id", …`. Such a query needn't be tested for being a bare
 * call of a stored function ({@link FUNCTION_CALL}).
 */
const SELECT_OF_COLUMNS = /^SELECT (["`])\w+\1(?:\.\1\w+\1)?(?:,| AS | FROM )/;
/**
 * Matches the start of most hand-written queries, such as `SELECT count(*) FROM` or `SELECT * FROM stock WHERE`. Such a query can't be a
 * {@link FUNCTION_CALL}.
 */
const SELECT_FROM_TABLE = /^SELECT\s+(?:[\w(][\w\s.,*()]{0,500}?\sFROM\s|\*\s+FROM\s+[\w.]+\s+WHERE\b)/i;
export const PLAIN_WRITE = /^\s*(?:INSERT|UPDATE|DELETE)\b/i;
const MAY_CHANGE = /;|\/\*M?!|\b(?:INTO|DELETE|MERGE|UPDATE)\b/i;

/**
 * Matches the opening parenthesis of a function call, and captures the function's name before it. Starting at the parenthesis is faster
 * than trying each word of a long list of values.
 */
const CALL = /\((?<=(?:\b(?:SELECT|CALL)\s+(?:["`\w]+\.)?["`]?(\w+)["`]?\s+|(?<!\w)(\w+)["`]?)\()/iy;
const NO_STORED_FUNCTION = new RegExp(
  `^(?:${BUILT_IN}|set_config|count|sum|min|max|avg|any|in|values|cast|coalesce|nullif|lower|upper|concat|distinct|(?:json|array|quote)\\w*)$`,
);

/**
 * The lower-case names of the functions that this SQL calls and that may be stored functions with side effects. The result is empty for
 * plain writes, and for the queries that an ORM generates.
 */
export const functionsCalledBy = oncePerText((sql): readonly string[] => {
  if (PLAIN_WRITE.test(sql) || SELECT_OF_COLUMNS.test(sql)) return [];
  const names = new Set<string>();
  for (let at = sql.indexOf('('); at >= 0; at = sql.indexOf('(', at + 1)) {
    CALL.lastIndex = at;
    const found = CALL.exec(sql);
    if (found !== null) names.add(found.at(1) ?? found[2]);
  }
  return [...names].map((name) => name.toLowerCase()).filter((name) => !NO_STORED_FUNCTION.test(name));
});

export const isRead = oncePerText((sql): boolean => {
  // A fast path for the most common statements, which avoids splitting and copying their SQL.
  if (PLAIN_WRITE.test(sql)) return false;
  if ((SELECT_OF_COLUMNS.test(sql) || SELECT_FROM_TABLE.test(sql)) && !MAY_CHANGE.test(sql)) return true;
  const statements = statementsOf(sql, sql.includes('`') ? 'mysql' : 'postgres');
  return (
    statements.length > 0 &&
    statements.every((each) => QUERY.test(each) && !CHANGE.test(each) && !FUNCTION_CALL.test(each))
  );
});

/** Whether the sender of a statement may expect rows in the response. */
export function returnsRows(sql: string, family: SqlFamily): boolean {
  return statementsOf(sql, family).some((each) => QUERY.test(each) || /^CALL\b|\bRETURNING\b/i.test(each));
}

const LOCKING_CLAUSE = /\bFOR\s+(?:NO\s+)?(?:KEY\s+)?(?:UPDATE|SHARE)\b/i;

/** Whether a read has a clause such as `FOR UPDATE`. */
export function locksRows(sql: string): boolean {
  return (
    LOCKING_CLAUSE.test(sql) &&
    LOCKING_CLAUSE.test(withoutQuoted(sql, sql.includes('`') ? 'mysql' : 'postgres'))
  );
}

/** The table of a simple write, in lower case. Undefined for all other statements, which may write any table. */
export function tableWrittenBy(sql: string): string | undefined {
  const write =
    /^\s*(?:INSERT\s+INTO|UPDATE|DELETE\s+FROM)\s+(?:["`]?\w+["`]?\.)?["`]?(\w{1,64})\b["`]?\s*(?:\(|SET\b|WHERE\b|VALUES\b|$)/i;
  const table = /;\s*\S/.test(sql) ? undefined : write.exec(sql)?.[1];
  return table && copyOf(table.toLowerCase());
}

/**
 * Whether this SQL may read from a table or view, because it mentions the name.
 *
 * @param table - the name, without quotes
 */
export function mayRead(sql: string, table: string): boolean {
  return new RegExp(`(?<!\\w)${RegExp.escape(table)}(?!\\w)`, 'i').test(sql);
}

/** Matches a word of SQL that is neither a number nor a placeholder such as `$1`. */
const NAME = /(?<![\w$])(?!\$?\d+\b)[\w$\x80-\uffff]+/g;

/**
 * Reduces a statement to its distinct words and quoted names, without its values and comments. Store this instead of the SQL for a later
 * {@link mayRead}, because the full statements of a large export would fill the memory. If the database is unknown, values can't be
 * recognized, so the SQL is returned unchanged.
 */
export function namesIn(sql: string, family: SqlFamily | undefined): string {
  if (family === undefined) return sql;
  const names = new Set(withoutQuoted(sql, family).match(NAME));
  for (const [start, end] of quotedPartsOf(sql, family))
    if (sql[start] === '"' || sql[start] === '`') names.add(sql.slice(start, end));
  return copyOf([...names].join(' '));
}

/** Copies a substring, because in V8 a substring keeps the whole original string in memory. */
function copyOf(part: string): string {
  return Buffer.from(part).toString();
}

export function isSavepointStatement(sql: string): boolean {
  return /^\s*(?:SAVEPOINT|RELEASE|ROLLBACK\s+TO)\b/i.test(sql);
}

/** Matches SQL that may read rows. On MySQL and MariaDB, the first such statement makes a REPEATABLE READ transaction take its snapshot. */
export const MAY_SELECT = /\b(?:SELECT|CALL)\b/i;

/**
 * Whether a statement of MySQL or MariaDB certainly reads no table: it is a savepoint statement, or a SET or DO without a function or
 * subquery. Leading comments, as a tracing library adds them, are ignored.
 */
export function readsNothing(sql: string): boolean {
  return (
    /^\s*(?:SAVEPOINT|RELEASE|ROLLBACK|DO|SET(?!\s+STATEMENT))\b/i.test(afterComments(sql)) &&
    /^[^(;]*(?:;\s*)?$/.test(withoutQuoted(sql, 'mysql'))
  );
}

/** Removes the leading comments from SQL for MySQL or MariaDB. A `/*!` comment stays, because the server executes its content. */
function afterComments(sql: string): string {
  const parts = quotedPartsOf(sql, 'mysql');
  let rest = sql;
  while (/^\s*(?:\/\*(?!M?!)|--\s|#)/.test(rest)) rest = sql.slice(parts.next().value?.[1] ?? sql.length);
  return rest;
}

/** Whether this SQL consists only of `ROLLBACK TO SAVEPOINT` statements, spelled as TypeORM sends them. Comments are ignored. */
export function isSavepointRollback(sql: string, family: SqlFamily): boolean {
  const words = 'ROLLBACK TO SAVEPOINT ';
  return sql.includes(words) && statementsOf(sql, family).every((each) => each.startsWith(words));
}

const ROLLBACK = String.raw`ROLLBACK(?!\s+(?:WORK\s+|TRANSACTION\s+)?TO\b)`;
const BLOCKS = String.raw`(?:BEGIN\s+NOT\s+ATOMIC\s+){0,9}`;

// https://mariadb.com/kb/en/sql-statements-that-cause-an-implicit-commit/
const ENDING: Readonly<Record<SqlFamily, RegExp>> = {
  postgres: new RegExp(String.raw`^(COMMIT|END|ABORT|BEGIN|START|PREPARE\s+TRANSACTION|${ROLLBACK})\b`, 'i'),
  mysql: new RegExp(
    String.raw`^${BLOCKS}(?:SET\s+STATEMENT\b.*?\bFOR\s+${BLOCKS})?(COMMIT|${ROLLBACK}|BEGIN(?=\s+WORK|$)|START|STOP|XA|` +
      String.raw`ALTER|RENAME|TRUNCATE|CREATE(?!\s+(?:OR\s+REPLACE\s+)?TEMPORARY\s+TABLE)|DROP(?!\s+(?:TEMPORARY|PREPARE))|` +
      String.raw`GRANT|REVOKE|LOCK|FLUSH|RESET|CHECK|OPTIMIZE|REPAIR|ANALYZE(?=\s+(?:\w+\s+)?TABLES?\b)|CACHE|LOAD\s+INDEX|` +
      String.raw`CHANGE|BACKUP|INSTALL|UNINSTALL|SHUTDOWN|SET(?=\s+(?:PASSWORD|DEFAULT\s+ROLE)\b))\b|` +
      String.raw`^${BLOCKS}(SET)\b.*\bautocommit\s*:?=`,
    'is',
  ),
};

/** Whether this SQL is certainly a single SELECT, INSERT, UPDATE or DELETE. This quick test saves parsing most statements. */
export function isOneQuery(sql: string): boolean {
  return /^(?:SELECT|INSERT|UPDATE|DELETE)\b/i.test(sql) && !sql.includes(';');
}

/**
 * Looks for a statement that would end the open transaction or begin another, such as COMMIT, or TRUNCATE on MySQL. Returns the first word
 * of that statement.
 */
export function endingStatementOf(sql: string, family: SqlFamily): string | undefined {
  if (isOneQuery(sql)) return undefined;
  const [, , prepared] = /^\s*(?:EXECUTE\s+IMMEDIATE|PREPARE\s+\S+\s+FROM)\s+(['"])(.*)\1/is.exec(sql) ?? [];
  const statements = statementsOf(prepared ?? sql, family);
  // In `CREATE FUNCTION … BEGIN ATOMIC …; END`, the END closes the function's body. It must not be taken for PostgreSQL's synonym of
  // COMMIT.
  const hasBody = statements.some((each) => /\bBEGIN\s+ATOMIC\b/i.test(each));
  return statements
    .map((each) => ENDING[family].exec(each)?.slice(1).join('').toUpperCase())
    .find((word) => word !== undefined && !(hasBody && word === 'END'));
}
