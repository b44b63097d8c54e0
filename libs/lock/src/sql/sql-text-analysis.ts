/**
 * Finds out what the application's SQL does, as far as its text shows. The results are guesses: a stored function or trigger may do more.
 * Each function here takes time in proportion to the text, and accepts any text.
 */

import { oncePerText } from './last-text-cache.js';

/** MariaDB and MySQL quote and comment in their own way, and commit before DDL. */
export type SqlFamily = 'postgres' | 'mysql';

/** What opens a text, a quoted name or a comment. MariaDB runs a comment that begins with `!`, so only that comment's delimiters count. */
const OPENING: Readonly<Record<SqlFamily, RegExp>> = {
  postgres: /\bE'|['"]|\$(?:[a-z_]\w*)?\$|--|\/\*/gi,
  mysql: /['"`#]|--(?=\s)|\/\*M?!\d*|\/\*|\*\//g,
};

/** Where a text, a quoted name or a comment begins and ends. */
type QuotedPart = readonly [start: number, end: number];

/** The first such part from a position on. Undefined if there is none, or if it is never closed. */
function nextQuotedPart(sql: string, from: number, family: SqlFamily): QuotedPart | undefined {
  const opening = OPENING[family];
  opening.lastIndex = from;
  if (!opening.test(sql)) return undefined;
  const inside = opening.lastIndex;
  // A long statement has thousands of plain texts. `exec` would make an array for each, which triples the time of the scan.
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
 * Whether a word stands outside strings, quoted names and comments. It copies nothing, and reads no further than the first part after that
 * word.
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

/** The position after the part that `delimiter` has opened just before `start`. Undefined if it is never closed. */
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

/** For a text in which a quote doesn't count if it is doubled, or follows an odd number of backslashes. */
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
 * The statements of a text, with two spaces in place of each quoted part. That leaves little of a long list of values, and no pattern
 * takes two spaces for the one between the words of `ROLLBACK TO`.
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

/** The word of a text that is only a COMMIT or a ROLLBACK, apart from comments that a tracer has added. */
export function plainEndOf(sql: string, family: SqlFamily): 'COMMIT' | 'ROLLBACK' | undefined {
  if (sql === 'COMMIT' || sql === 'ROLLBACK') return sql;
  if (!sql.includes('COMMIT') && !sql.includes('ROLLBACK')) return undefined;
  const text = statementsOf(sql, family).join(';');
  return text === 'COMMIT' || text === 'ROLLBACK' ? text : undefined;
}

const QUERY = /^[\s(]*(?:SELECT|WITH|SHOW|EXPLAIN|DESCRIBE|VALUES|TABLE)\b/i;
/** It looks back only after it has found the word. Otherwise V8 may look back from each space of a blanked value. */
const CHANGE = /\b(?:INTO|DELETE|MERGE|UPDATE(?<!\b(?:FOR|KEY)\s+UPDATE))\b/i;
/** The servers' own functions that applications select without a table. None changes a row. */
const BUILT_IN =
  String.raw`(?:pg|current|txid|utc|inet|uuid|gen_random)_[\w.]+|(?:clock|statement|transaction|unix)_timestamp|now|sysdate|` +
  'cur(?:date|time)|version|sleep|exists|generate_series|unnest|uuid(?:v[47])?|rand(?:om)?|connection_id|database|schema|user|' +
  'last_insert_id|row_count|found_rows|lastval|currval|to_regclass';
/** `SELECT credit(7, 100)` is how PostgreSQL calls a function that writes. */
const FUNCTION_CALL = new RegExp(
  String.raw`^SELECT\s+(?:\*\s+FROM\s+)?(?!(?:${BUILT_IN})\s*\()[\w.]+\s*\((?!.*\bFROM\b)`,
  'is',
);

/** Begins as an ORM's query does, with `"Stock"."id"`, and so is no {@link FUNCTION_CALL}. */
const SELECT_OF_COLUMNS = /^SELECT (["`])\w+\1(?:\.\1\w+\1)?(?:,| AS | FROM )/;
/** Begins as most raw queries do, with `SELECT count(*) FROM` or `SELECT * FROM stock WHERE`, and so is none either. */
const SELECT_FROM_TABLE = /^SELECT\s+(?:[\w(][\w\s.,*()]{0,500}?\sFROM\s|\*\s+FROM\s+[\w.]+\s+WHERE\b)/i;
export const PLAIN_WRITE = /^\s*(?:INSERT|UPDATE|DELETE)\b/i;
const MAY_CHANGE = /;|\/\*M?!|\b(?:INTO|DELETE|MERGE|UPDATE)\b/i;

/** It is tried at each bracket, and looks back. Otherwise it would try each word of a long list of values. */
const CALL = /\((?<=(?:\b(?:SELECT|CALL)\s+(?:["`\w]+\.)?["`]?(\w+)["`]?\s+|(?<!\w)(\w+)["`]?)\()/iy;
const NO_STORED_FUNCTION = new RegExp(
  `^(?:${BUILT_IN}|set_config|count|sum|min|max|avg|any|in|values|cast|coalesce|nullif|lower|upper|concat|distinct|(?:json|array|quote)\\w*)$`,
);

/** The names in a text that may be stored functions which it calls for their effect, in lower case. An ORM's own queries have none. */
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
  // The usual queries are decided without a copy of their text.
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

/** @param table - the name of a table or view, without quotes */
export function mayRead(sql: string, table: string): boolean {
  return new RegExp(`(?<!\\w)${RegExp.escape(table)}(?!\\w)`, 'i').test(sql);
}

/** A word that is neither a number nor a placeholder. */
const NAME = /(?<![\w$])(?!\$?\d+\b)[\w$\x80-\uffff]+/g;

/**
 * The distinct names of a statement, without its values and comments. Keep this for a later {@link mayRead}, because the statements
 * of an export would fill the memory. Without a family, the values can't be told apart.
 */
export function namesIn(sql: string, family: SqlFamily | undefined): string {
  if (family === undefined) return sql;
  const names = new Set(withoutQuoted(sql, family).match(NAME));
  for (const [start, end] of quotedPartsOf(sql, family))
    if (sql[start] === '"' || sql[start] === '`') names.add(sql.slice(start, end));
  return copyOf([...names].join(' '));
}

/** In V8, a part of a string keeps the whole in memory. */
function copyOf(part: string): string {
  return Buffer.from(part).toString();
}

export function isSavepointStatement(sql: string): boolean {
  return /^\s*(?:SAVEPOINT|RELEASE|ROLLBACK\s+TO)\b/i.test(sql);
}

/** A text that takes the snapshot on MySQL and MariaDB, as far as its words show. */
export const MAY_SELECT = /\b(?:SELECT|CALL)\b/i;

/** A savepoint, or a setting or DO without a function or subquery, on MySQL or MariaDB. A tracer's comment may come first. */
export function readsNothing(sql: string): boolean {
  return (
    /^\s*(?:SAVEPOINT|RELEASE|ROLLBACK|DO|SET(?!\s+STATEMENT))\b/i.test(afterComments(sql)) &&
    /^[^(;]*(?:;\s*)?$/.test(withoutQuoted(sql, 'mysql'))
  );
}

/** A text of MySQL or MariaDB without the comments at its start. One that the server runs stays. */
function afterComments(sql: string): string {
  const parts = quotedPartsOf(sql, 'mysql');
  let rest = sql;
  while (/^\s*(?:\/\*(?!M?!)|--\s|#)/.test(rest)) rest = sql.slice(parts.next().value?.[1] ?? sql.length);
  return rest;
}

/** Whether a text only rolls back to a savepoint, as TypeORM spells that. It may have comments. */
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

/** Whether a text is surely a single SELECT, INSERT, UPDATE or DELETE. That spares most texts a closer reading. */
export function isOneQuery(sql: string): boolean {
  return /^(?:SELECT|INSERT|UPDATE|DELETE)\b/i.test(sql) && !sql.includes(';');
}

/** The first word of a statement that would end the open transaction, or begin another. */
export function endingStatementOf(sql: string, family: SqlFamily): string | undefined {
  if (isOneQuery(sql)) return undefined;
  const [, , prepared] = /^\s*(?:EXECUTE\s+IMMEDIATE|PREPARE\s+\S+\s+FROM)\s+(['"])(.*)\1/is.exec(sql) ?? [];
  const statements = statementsOf(prepared ?? sql, family);
  // The body of such a function ends with END.
  const hasBody = statements.some((each) => /\bBEGIN\s+ATOMIC\b/i.test(each));
  return statements
    .map((each) => ENDING[family].exec(each)?.slice(1).join('').toUpperCase())
    .find((word) => word !== undefined && !(hasBody && word === 'END'));
}
