/** Makes queries of MariaDB and MySQL read the newest rows instead of their transaction's snapshot. */
import { hasCode } from '../database-errors.js';
import { quotedPartsOf, statementsOf, withoutQuoted } from '../sql-text-analysis.js';
import { literal, quote } from './mysql-family.js';

/** A SELECT that reads tables without locking them. Its positions are offsets in the whole SQL string. */
interface Select {
  readonly start: number;
  end: number;
  isBeforeUnion: boolean;
  /** The start and end offsets of this SELECT's own text, without the parts in nested parentheses, such as subqueries. */
  readonly pieces: (readonly [number, number])[];
}

/** Maps each SELECT of a query to the locking clause that is to be added to it, such as `LOCK IN SHARE MODE`. */
type Clauses = ReadonlyMap<Select, string>;

const SHARE_MODE = 'LOCK IN SHARE MODE';

/**
 * Adds `LOCK IN SHARE MODE` to each SELECT of this SQL, so that it reads the newest rows instead of the transaction's snapshot. That
 * includes subqueries, as in TypeORM's `exists()`, and each part of a UNION.
 */
export function withCurrentRows(sql: string): string {
  return withClauses(sql, inShareMode(selectsOf(sql)));
}

/** Whether MySQL has rejected a locking clause before it ran anything: for `information_schema`, an unknown name, or `JSON_TABLE`. */
export function rejectsLockingClause(error: unknown): boolean {
  return [3550, 3568, 3569].some((code) => hasCode(error, code));
}

/**
 * Like {@link withCurrentRows}, for a query in which MySQL may reject a locking clause, as it does for `information_schema`. This finds the
 * clauses that the server accepts by preparing variants of the query, without running any. If a SELECT can't be locked as a whole, it gets
 * `FOR SHARE OF` with those of its tables that can be locked.
 *
 * @returns undefined if the SQL has several statements, because the server can prepare only one.
 */
export async function withAcceptedLocks(
  sql: string,
  send: (sql: string) => Promise<unknown>,
): Promise<string | undefined> {
  if (statementsOf(sql, 'mysql').length !== 1) return undefined;
  const accepts = async (clauses: Clauses): Promise<boolean> => {
    await send(`SET @distributed_lock_read = ${literal(withClauses(sql, clauses))}`);
    // Prepares the query to test whether the server accepts its locking clauses. Only an error about a locking clause gives false. Any
    // other error is a mistake in the query itself, and is thrown later, when the query runs.
    return send('PREPARE distributed_lock_read FROM @distributed_lock_read').then(
      () => send('DEALLOCATE PREPARE distributed_lock_read').then(() => true),
      (error: unknown) => !rejectsLockingClause(error),
    );
  };
  const fitTables = async (select: Select): Promise<Clauses> => {
    const clausesOf = (names: readonly string[]): Clauses =>
      new Map(names.length === 0 ? [] : [[select, `FOR SHARE OF ${names.map(quote).join(', ')}`]]);
    const tables: string[] = [];
    for (const word of wordsOf(sql, select))
      if (await accepts(clausesOf([...tables, word]))) tables.push(word);
    return clausesOf(tables);
  };
  const fit = async (selects: readonly Select[]): Promise<Clauses> => {
    const [first, clauses] = [selects[0], inShareMode(selects)];
    if (first === undefined || (await accepts(clauses))) return clauses;
    if (selects.length === 1) return fitTables(first);
    const half = selects.length >> 1;
    return new Map([...(await fit(selects.slice(0, half))), ...(await fit(selects.slice(half)))]);
  };
  return withClauses(sql, await fit(selectsOf(sql)));
}

function inShareMode(selects: readonly Select[]): Clauses {
  return new Map(selects.map((select) => [select, SHARE_MODE]));
}

function withClauses(sql: string, clauses: Clauses): string {
  const insertions: (readonly [position: number, text: string])[] = [];
  for (const [{ start, end, isBeforeUnion }, clause] of clauses) {
    if (isBeforeUnion) insertions.push([start, '('], [end, `\n${clause}) `]);
    else insertions.push([end, `\n${clause}`]);
  }
  insertions.sort(([one], [other]) => one - other);
  const pieces = insertions.map(([at, text], index) => sql.slice(insertions[index - 1]?.[0] ?? 0, at) + text);
  return pieces.join('') + sql.slice(insertions.at(-1)?.[0] ?? 0);
}

function selectsOf(sql: string): readonly Select[] {
  const bare = withoutQuoted(sql, 'mysql');
  const selects: Select[] = [];
  /** The SELECT that the scan is currently in, within the innermost open parentheses. */
  let select: Select | undefined;
  const around: (Select | undefined)[] = [];
  let isQuery = IS_QUERY.test(bare);
  let index = 0;
  const endSelect = (isBeforeUnion: boolean): void => {
    const text = select?.pieces.map((piece) => bare.slice(...piece)).join(' ') ?? '';
    if (isQuery && select !== undefined && /\bFROM\b/i.test(text) && !LOCKS.test(text))
      selects.push(Object.assign(select, { end: index, isBeforeUnion }));
    select = undefined;
  };
  for (const part of bare.split(/([();]|(?<![.@$])\b(?:SELECT|UNION|EXCEPT|INTERSECT)\b)/i)) {
    const isUnion = /^(?:UNION|EXCEPT|INTERSECT)$/i.test(part);
    if (isUnion || part === ')' || part === ';') endSelect(isUnion);
    if (part === ';') isQuery = IS_QUERY.test(bare.slice(index + 1));
    else if (part === ')') select = around.pop();
    else if (/^SELECT$/i.test(part)) select = { start: index, end: index, isBeforeUnion: false, pieces: [] };
    else if (part === '(') {
      around.push(select);
      select = undefined;
    } else select?.pieces.push([index, index + part.length]);
    index += part.length;
  }
  endSelect(false);
  return selects;
}

/**
 * Matches a statement that begins with SELECT or WITH. Only those get locking clauses, because the subqueries of a write read the newest
 * rows anyway.
 */
const IS_QUERY = /^[\s(]*(?:SELECT|WITH)\b/i;
const LOCKS = /\b(?:FOR\s+(?:UPDATE|SHARE)|LOCK\s+IN)\b/i;

/**
 * All words and quoted names after the FROM of a SELECT, as candidates for the names of its tables. Words in parentheses are included,
 * because a JOIN may be in parentheses.
 */
function wordsOf(sql: string, { start, end }: Select): ReadonlySet<string> {
  const text = sql.slice(start, end);
  const from = text.slice(withoutQuoted(text, 'mysql').search(/\bFROM\b/i));
  const words = withoutQuoted(from, 'mysql')
    .split(/[^\p{L}\p{N}_$]+/u)
    .filter((word) => Number.isNaN(Number(word)));
  const names = [...quotedPartsOf(from, 'mysql')].flatMap(([open, close]) => {
    const delimiter = from.charAt(open);
    return delimiter === '`' || delimiter === '"'
      ? [from.slice(open + 1, close - 1).replaceAll(delimiter + delimiter, delimiter)]
      : [];
  });
  return new Set([...words, ...names].filter((word) => word !== '' && word.length <= MAX_ALIAS_LENGTH));
}

const MAX_ALIAS_LENGTH = 256;
