/**
 * The readers of SQL are tuned for statements of megabytes. Here each is compared with its plain definition, which is easy to check but
 * slow, on generated statements.
 */
import * as fc from 'fast-check';
import { mayChangeSettings } from '../../libs/lock/src/sql/connection-settings';
import { mayAssignVariable } from '../../libs/lock/src/sql/mysql-family/user-variables';
import { mayChangeSession } from '../../libs/lock/src/sql/session-changes';
import {
  returnsRows,
  endingStatementOf,
  functionsCalledBy,
  isRead,
  statementsOf,
  withoutQuoted,
  type SqlFamily,
} from '../../libs/lock/src/sql/sql-text-analysis';
import { effectOf } from '../../libs/lock/src/sql/statement-effects';

const WORDS = [
  ...'SELECT select WITH INSERT UPDATE DELETE INTO FROM WHERE FOR CALL SET RESET reset USE DO COMMIT ROLLBACK TO SAVEPOINT'.split(
    ' ',
  ),
  ...'set_config GET_LOCK TEMPORARY offset undo sell count a.b E e 7 @a := * ( ( ) , ; ;'.split(' '),
  ...["'", "'", "''", "E'", '"', '`', '\\', "\\'", '$$', '$a$', '--', '#', '/*', '*/', '/*!50', '\n', '\t'],
  ...["'a; COMMIT'", "'sell(1)'", "'a\\\\'", '"a"', '/* DELETE */', '-- INTO\n'],
];

const TEXTS = fc
  .tuple(
    fc.constantFrom(
      '',
      'SELECT ',
      'SELECT sell',
      'SELECT a FROM `b` /*!50',
      'SELECT sell(7) ',
      'SELECT * FROM ',
      '\n insert ',
      'WITH ',
      'SET ',
    ),
    fc.array(fc.tuple(fc.constantFrom(...WORDS), fc.constantFrom(' ', ' ', '')), { maxLength: 12 }),
  )
  .map(([start, words]) => start + words.flat().join(''));

const FAMILIES = fc.constantFrom<SqlFamily>('postgres', 'mysql');

const RUNS = { numRuns: 5_000, seed: 1 };

const OPENINGS = {
  postgres: /\bE'|['"]|\$(?:[a-z_]\w*)?\$|--|\/\*/gi,
  mysql: /['"`#]|--(?=\s)|\/\*M?!\d*|\/\*|\*\//g,
};

/** Blanks texts, quoted names and comments, one character at a time. */
function blanked(sql: string, family: SqlFamily): string {
  let bare = '';
  for (const opening = new RegExp(OPENINGS[family]); ; opening.lastIndex = bare.length) {
    const { 0: mark, index = 0 } = opening.exec(sql) ?? {};
    if (mark === undefined) return bare + sql.slice(bare.length);
    const isLine = mark === '--' || mark === '#';
    const hasEscapes = family === 'mysql' ? /['"]/.test(mark) : /^E/i.test(mark);
    const closing = isLine
      ? '\n'
      : mark === '/*'
        ? '*/'
        : mark.includes('*')
          ? ''
          : hasEscapes
            ? mark.slice(-1)
            : mark;
    const isEscape = (at: number) =>
      hasEscapes && (sql[at] === '\\' || sql.startsWith(closing + closing, at));
    let end = index + mark.length;
    while (end < sql.length && (isEscape(end) || !sql.startsWith(closing, end))) end += isEscape(end) ? 2 : 1;
    if (end >= sql.length && !isLine && closing !== '') return bare + sql.slice(bare.length);
    bare += sql.slice(bare.length, index).padEnd(Math.min(sql.length, end + closing.length) - bare.length);
  }
}

const spaced = (statement: string) => statement.trim().replace(/ {2,}/g, '  ');

describe('a generated statement', () => {
  it('has the quoted parts and the statements that a reading of each character finds', () =>
    fc.assert(
      fc.property(TEXTS, FAMILIES, (sql, family) => {
        const bare = blanked(sql, family);
        expect(withoutQuoted(sql, family)).toBe(bare);
        expect(statementsOf(sql, family).map(spaced)).toEqual(bare.split(';').map(spaced).filter(Boolean));
      }),
      RUNS,
    ));

  it('is classified as it is with spaces in place of its quoted parts', () =>
    fc.assert(
      fc.property(TEXTS, (sql) => {
        const family = sql.includes('`') ? 'mysql' : 'postgres';
        const bare = blanked(sql, family);
        fc.pre(!/['"`$#]|--|\/\*/.test(bare) && !/^SELECT ["`]/.test(sql));
        const classOf = (text: string) => [
          isRead(text),
          effectOf(text, family),
          returnsRows(text, family),
          endingStatementOf(text, family),
        ];
        expect(classOf(sql)).toEqual(classOf(bare));
      }),
      RUNS,
    ));

  it('is a read by its first words only if it is one as a whole', () =>
    fc.assert(
      fc.property(TEXTS, (sql) => {
        fc.pre(!/^SELECT ["`]/.test(sql));
        // No shortcut matches after a space.
        expect(isRead(sql)).toBe(isRead(` ${sql}`));
      }),
      RUNS,
    ));

  it('calls the functions and changes the settings that a search from each position finds', () =>
    fc.assert(
      fc.property(TEXTS, (sql) => {
        const calls = sql.matchAll(
          /(?:\b(?:SELECT|CALL)\s+(?:["`\w]+\.)?["`]?(\w+)["`]?\s+|(?<!\w)(\w+)["`]?)\(/gi,
        );
        const names = [...new Set(calls.map((call) => call.at(1) ?? call[2]))];
        const isSkipped = /^\s*(?:INSERT|UPDATE|DELETE)\b|^SELECT (["`])\w+\1(?:,| FROM )/i.test(sql);
        const stored = names
          .map((name) => name.toLowerCase())
          .filter((name) => !/^(count|set_config)$/.test(name));
        expect([functionsCalledBy(sql), mayChangeSettings(sql), mayChangeSession(sql, 'mysql')]).toEqual([
          isSkipped ? [] : stored,
          /set_config|:=|\bINTO\s+@|(?:^|;|\*\/)[ \t]*(?:SET|RESET|USE|DO)\b/im.test(sql),
          /(?:GET|RELEASE)_LOCK|TEMPORARY|(?:^|;|\*\/|!\d*)[ \t]*(?:SET|USE|CALL)\b/im.test(sql) ||
            mayAssignVariable(sql),
        ]);
      }),
      RUNS,
    ));

  it('gets its own answers if it is long, and follows another long one', () =>
    fc.assert(
      fc.property(fc.array(TEXTS, { minLength: 2, maxLength: 4 }), FAMILIES, (texts, family) => {
        const answersOf = (sql: string) => [
          isRead(sql),
          functionsCalledBy(sql),
          mayChangeSettings(sql),
          statementsOf(sql, family),
        ];
        expect(texts.map((sql) => answersOf(`${sql} `.padEnd(20_000)))).toEqual(
          texts.map((sql) => answersOf(`${sql} `)),
        );
      }),
      { ...RUNS, numRuns: 200 },
    ));
});
