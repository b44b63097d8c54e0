import { Random } from 'test/support/random';
import { withoutQuoted } from '../../../sql/sql-text-analysis.js';
import { countReads } from './mysql2-read-counter.js';

const connect = () => ({ addCommand: (command: { sql?: string }): unknown => command });

function readsOf(sql: string) {
  const connection = connect();
  const reads = countReads(connection);
  connection.addCommand({ sql });
  return reads;
}

describe("the count of a connection's reads", () => {
  it('has a select exactly if the text shows one without its values and comments', () => {
    const words = ['SELECT', 'call', 'recall', 'selected', 'x', ' ', ' ', '\n', '(', ';'];
    const marks = ["'", "'", '"', '`', "''", '\\', '#', '-- ', '--', '/*', '*/', '/*! ', '/*M!100100 '];
    const random = new Random(1);
    const found = new Set<number>();
    for (let round = 0; round < 20_000; round += 1) {
      const parts = Array.from({ length: random.between(1, 12) }, () => random.pick([...words, ...marks]));
      const sql = parts.join('');
      const selects = Number(/\b(?:SELECT|CALL)\b/i.test(withoutQuoted(sql, 'mysql')));
      if (readsOf(sql)?.selects !== selects)
        throw new Error(`Expected ${selects} for ${JSON.stringify(sql)}`);
      found.add(selects);
    }
    expect(found.size).toBe(2);
  });

  it.each(["SELECT 1 FROM a WHERE b IN ('x'", "INSERT INTO a VALUES ('please call'"])(
    'reads no value after the last word that matters in %s',
    (start) => {
      // Scanning a quoted value costs one `RegExp.exec`, so the number of those calls shows how many values were scanned.
      const runs = jest.spyOn(RegExp.prototype, 'exec');
      readsOf(`${start}${", 'x'".repeat(1_000)})`);
      const count = runs.mock.calls.length;
      runs.mockRestore();
      expect(count).toBeLessThan(100);
    },
  );

  it.each([
    '/* app */ ',
    "/** route='/users/*' */",
    '/* a */'.repeat(100_000),
    '-- app\n',
    ' # app\n /* a */',
  ])("leaves out a savepoint behind a tracer's comment %#", (comment) => {
    expect(readsOf(`${comment}SAVEPOINT a`)).toEqual({ possible: 0, selects: 0 });
    expect(readsOf(`${comment}SET @a = (SELECT 1)`)).toEqual({ possible: 1, selects: 1 });
  });

  it.each(['/*!UPDATE a */ SET n = 1', '/*M!100100 UPDATE a */ SET n = 1', '-- SET\nUPDATE a SET n = 1'])(
    'has the write %j as a possible read',
    (sql) => expect(readsOf(sql)).toEqual({ possible: 1, selects: 0 }),
  );

  it('needs no proxy after its checkout, and shows it no symbol', () => {
    const connection = connect();
    const { proxy, revoke } = Proxy.revocable(connection, {
      get(target, name: string) {
        const value: unknown = name.startsWith('_') ? undefined : Reflect.get(target, name);
        return typeof value === 'function' ? (value as () => unknown).bind(target) : value;
      },
    });
    const reads = countReads(proxy);
    revoke();
    connection.addCommand({ sql: 'SELECT 1' });
    expect(reads).toEqual({ possible: 1, selects: 1 });
  });

  it('wraps a connection once, also behind a new proxy at each checkout', () => {
    const connection = connect();
    countReads(new Proxy(connection, {}));
    const { addCommand } = connection;
    const reads = countReads(new Proxy(connection, {}));
    connection.addCommand({ sql: 'SELECT 1' });
    expect([connection.addCommand, reads]).toEqual([addCommand, { possible: 1, selects: 1 }]);
  });
});
