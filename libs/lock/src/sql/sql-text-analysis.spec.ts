import { Random } from 'test/support/random';
import { REPEATED_PARTS } from 'test/support/repeated-sql';
import { withCurrentRows } from './mysql-family/locking-reads.js';
import {
  endingStatementOf,
  isRead,
  mayRead,
  namesIn,
  plainEndOf,
  tableWrittenBy,
} from './sql-text-analysis.js';

describe('a statement', () => {
  it.each([
    'SELECT "a"."id" FROM "a"',
    'SELECT COUNT(1) AS `cnt` FROM `a`',
    "/* delete */ select * from a where note = 'update; into'",
    'WITH b AS (SELECT 1) SELECT * FROM b FOR NO KEY UPDATE',
    'select * from a for /* why */\n update',
    'SELECT UUID()',
    'SELECT txid_current() AS id',
  ])('reads: %s', (sql) => expect(isRead(sql)).toBe(true));

  it.each([
    'WITH b AS (DELETE FROM a RETURNING *) SELECT * FROM b',
    'WITH b AS (SELECT 1 FROM a FOR UPDATE) UPDATE a SET n = 1',
    'SELECT "a" INTO b FROM a',
    'SELECT 1; UPDATE a SET n = 1',
    'SELECT credit(7, 100)',
    'SELECT * FROM credit(7, 100)',
    'SELECT user.credit(7)',
    'CALL credit(7)',
  ])('may write: %s', (sql) => expect(isRead(sql)).toBe(false));

  it.each([
    ['TRUNCATE TABLE `a`', 'TRUNCATE'],
    [' -- why\n # so\n alter table a add b int', 'ALTER'],
    ['/*!50000 DROP TABLE a */', 'DROP'],
    ['SELECT 1; LOCK TABLES a WRITE', 'LOCK'],
    ['SET STATEMENT max_statement_time = 1 FOR OPTIMIZE TABLE a', 'OPTIMIZE'],
    ["EXECUTE IMMEDIATE 'CREATE TABLE a (b int)'", 'CREATE'],
    ['SET @@session.autocommit = 1', 'SET'],
    ['begin', 'BEGIN'],
    ['--\nDROP TABLE a', 'DROP'],
    ['BEGIN NOT ATOMIC SET STATEMENT a = 1 FOR SET autocommit = 1', 'SET'],
    ['CREATE TEMPORARY TABLE a (b int)', undefined],
    ['DROP TEMPORARY TABLE a', undefined],
    ['ROLLBACK TO SAVEPOINT a', undefined],
    ['ANALYZE SELECT 1', undefined],
    ["INSERT INTO a VALUES ('it\\'s; DROP TABLE a')", undefined],
  ])('%j ends a transaction of MariaDB by %s', (sql, word) =>
    expect(endingStatementOf(sql, 'mysql')).toBe(word),
  );

  it.each([
    ["SELECT '\\'; end", 'END'],
    ['TRUNCATE a', undefined],
    ['DO $x$ BEGIN PERFORM 1; END $x$', undefined],
  ])('%j ends a transaction of PostgreSQL by %s', (sql, word) =>
    expect(endingStatementOf(sql, 'postgres')).toBe(word),
  );

  it('names its table only if it writes one', () => {
    expect(tableWrittenBy('UPDATE "shop"."Stock" SET n = 1')).toBe('stock');
    expect(tableWrittenBy('UPDATE a, b SET a.n = 1, b.n = 1')).toBeUndefined();
    expect(tableWrittenBy('UPDATE dataset d SET n = 1')).toBeUndefined();
  });

  // Each would take hours if the time grew with the square of the length.
  it.each(REPEATED_PARTS)('is read to its end if it repeats %j', (part) => {
    for (const start of ['SELECT ', 'UPDATE ', '']) {
      const sql = `${start}${part.repeat(200_000)} COMMIT`;
      for (const family of ['postgres', 'mysql'] as const) {
        endingStatementOf(sql, family);
        plainEndOf(sql, family);
      }
      expect([isRead(sql), mayRead(sql, tableWrittenBy(sql) ?? 'b')]).toEqual(
        Array(2).fill(expect.any(Boolean)),
      );
      expect(withCurrentRows(sql).length).toBeGreaterThanOrEqual(sql.length);
    }
  });

  it.each([
    ['SELECT "a"."id" AS "a_id" FROM "a" WHERE (("a"."id" = $1)) LIMIT 1', true],
    ['SELECT `a`.`id` AS `a_id` FROM `a` WHERE ((`a`.`id` = ?)) FOR UPDATE', true],
    ['SELECT "a"."id", "a"."n" INTO b FROM "a"', false],
    ['SELECT "id" FROM "a"; DELETE FROM "a"', false],
    ['SELECT "public".credit(7, 100)', false],
  ])('%j is a read: %s', (sql, reads) => expect(isRead(sql)).toBe(reads));

  it('becomes a locking read unless it is one', () => {
    expect(withCurrentRows('SELECT n FROM a;')).toBe('SELECT n FROM a\nLOCK IN SHARE MODE;');
    expect(withCurrentRows('SELECT n FROM a FOR UPDATE')).toBe('SELECT n FROM a FOR UPDATE');
  });

  it.each([
    ['SELECT n FROM a UNION SELECT n FROM b LIMIT 1', '(SELECT n FROM a #) UNION SELECT n FROM b LIMIT 1#'],
    ['(SELECT n FROM a) EXCEPT (SELECT 1)', '(SELECT n FROM a#) EXCEPT (SELECT 1)'],
    ['WITH c AS (SELECT n FROM a) DELETE FROM b', 'WITH c AS (SELECT n FROM a#) DELETE FROM b'],
    ['DELETE FROM b; SELECT n INTO @n FROM a', 'DELETE FROM b; SELECT n INTO @n FROM a#'],
    ["SELECT a.union, ';)', EXTRACT(DAY FROM d) FROM a", "SELECT a.union, ';)', EXTRACT(DAY FROM d) FROM a#"],
    ['INSERT INTO b SELECT n FROM a', 'INSERT INTO b SELECT n FROM a'],
  ])('locks in each part that reads a table: %s', (sql, locking) =>
    expect(withCurrentRows(sql)).toBe(locking.replaceAll('#', '\nLOCK IN SHARE MODE')),
  );
});

describe.each([
  ['postgres', ['"my-credit"', '"it\'s"'], ["E'\\' value'", '$a$ value $a$', '$12']],
  ['mysql', ['`my-credit`', "`it's`", '2fa'], ["'\\' value'", "# value's\n", '?']],
] as const)('the names in a statement of %s', (family, ownNames, ownValues) => {
  const names = [...ownNames, 'credit', 'Stock', 'größe', 'a$1'];
  const values = [...ownValues, "'value (''a'')'", "/* value's */", '-- value\n', '12', '1.5'];

  it('are all kept, and none of its values', () => {
    const random = new Random(1);
    for (let round = 0; round < 500; round += 1) {
      const parts = Array.from({ length: 6 }, () => random.pick([...names, ...values]));
      const sql = parts.map((part) => part + random.pick([' ', '(', ', ', ').'])).join('');
      const kept = namesIn(sql, family);
      const found = names.filter((name) => mayRead(kept, name.replace(/["`]/g, '')));
      expect(found).toEqual(names.filter((name) => mayRead(sql, name.replace(/["`]/g, ''))));
      expect(kept).not.toMatch(/value|12|5/);
    }
  });
});
