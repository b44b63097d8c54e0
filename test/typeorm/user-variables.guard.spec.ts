/** If a failed call has left a user variable with a value, its connection is closed. */
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { fails } from '../contract/transactions/application-bench';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { Random } from '../support/random';
import { databasesWith, LockBench, outcome } from '../support/typeorm/lock-bench';

type Work = () => Promise<unknown>;

const NAMES = [
  '@who',
  '@WHY',
  '@a.b',
  '@$x',
  '@7',
  '@größe',
  '@`a b`',
  "@'x, y = 1'",
  '@"z;#"',
  '@`@é -- (`',
];
const ODD_NAMES = ['@`a``b`', "@'it''s'", "@'a\\\\b'", '@`a?`', '@"`=1,@`"', '@€'];
const VALUES = [
  '7',
  "'a, @kept = 1'",
  "'it''s; SET @kept = 1'",
  "'it\\'s, x = 1'",
  '"ann@example.com"',
  '@kept',
];
const EXPRESSIONS = ['IF(1 = 2, @kept = 1, 3)', "(SELECT CONCAT('(', @kept))", "CONCAT(@@port, ')')"];
const GAPS = ['', ' ', '\n', ' /* , @kept = 1 */ ', ' -- , @kept := 1\n', " # it's\n"];
const SETTINGS = [
  'FOREIGN_KEY_CHECKS = 0',
  '@@session.`unique_checks` := 0',
  'NAMES utf8mb4 COLLATE utf8mb4_bin',
];

/** Statements that assign some variables. */
function generate(random: Random): string[] {
  const names = [...NAMES];
  const name = () =>
    random.oneIn(15) ? random.pick(ODD_NAMES) : names.splice(random.between(0, names.length - 1), 1)[0];
  const gap = () => random.pick(GAPS);
  const value = () => random.pick([...VALUES, ...EXPRESSIONS]);
  const assign = (operator: string, to = value()) =>
    `${gap()}${name()}${gap()}${operator}${gap()}${to}${gap()}`;
  const item = () => (random.oneIn(15) ? ` ${random.pick(SETTINGS)}` : assign(random.pick(['=', ':='])));
  const set = () => `${random.pick(['SET', 'set'])}${assign('=')},${item()}`;
  const forms = [
    () => `${gap()}${set()}`,
    () => `${set()},${item()};`,
    () => `/*!40014 SET ${name()} = 1, ${name()} = 2 */`,
    () => `SET${assign('=', `(${assign(':=')})`)}`,
    () => `SELECT${assign(':=')}, @kept`,
    () => `SELECT 1, @kept INTO${gap()}${name()}${gap()},${gap()}${name()}`,
  ];
  return [`SET ${names.shift()} = 1`, random.pick(forms)(), random.pick(forms)()];
}

const TWINS = databasesWith('MariaDB').slice(1);

describe.each(TWINS)("a failed call's variables on $database", ({ start }) => {
  const bench = new LockBench();

  beforeAll(async () => {
    await bench.open(start);
    await bench.dataSource.query('CREATE PROCEDURE reserve(OUT remaining int) SET remaining = 3');
    await bench.dataSource.query('CREATE PROCEDURE explain_why() SET @why = 3');
  });
  afterAll(() => bench.close());

  describe.each(['typeormLock', 'typeormTransactions'])('with %s', (mode) => {
    let db: DataSource;
    let app: OrmApplication;

    beforeEach(async () => {
      await bench.dataSource.query('DELETE FROM distributed_lock');
      db = await bench.openDataSource({ poolSize: 1 });
      const options =
        mode === 'typeormLock' ? { strategy: typeormLock() } : { transactions: typeormTransactions() };
      app = await startWithOrm(options, { providers: [{ provide: DataSource, useValue: db }] });
      // The first call checks the lock table on a connection of its own.
      await call(() => send('SELECT 1'));
    });
    afterEach(() => app.module.close().then(() => bench.clear()));

    const send = (sql: string, values?: unknown[]) => db.query<object[]>(sql, values);
    const call = (work: Work, key = 'stock') => app.locks.run(key, work, { transaction: true });
    const read = async (list: string) => Object.values((await send(`SELECT ${list}`))[0]) as unknown[];
    const setWho = () => send('SET @who = ?', ['ann']);
    const refuseAfter =
      (...statements: string[]) =>
      () =>
        call(async () => {
          for (const sql of statements) await send(sql);
          await fails();
        });
    /** What becomes of the connection, and the values that its next user reads. */
    const after = async (work: Work, list = '@who', ending = 'no') => {
      const [before] = await read('CONNECTION_ID()');
      expect(await outcome(work())).toBe(ending);
      const [session, ...values] = await read(`CONNECTION_ID(), ${list}`);
      return [session === before ? 'kept' : 'closed', ...values];
    };
    /** Gives the pool's connections a value, as `pool.on('connection')` does in an application. */
    const giveDefault = async () => {
      const sql = "SET @who = 'system'";
      const { pool } = db.driver as unknown as { pool: NodeJS.EventEmitter };
      pool.on('connection', (connection: { query(sql: string): void }) => connection.query(sql));
      await send(sql);
      return sql;
    };

    it('leave the connection in the pool if they were only read, or reset', async () => {
      await send("SET @kept = 'old'");
      const refusal = refuseAfter('SET @who = @kept', 'SELECT @kept', 'SET @who = NULL');
      expect(await after(refusal, '@who, @kept')).toEqual(['kept', null, 'old']);
    });

    it('keep a value that an earlier call has given each connection once', async () => {
      const seen = new WeakSet<object>();
      const request = (work: Work) =>
        call(async () => {
          const connection = (await db.createQueryRunner().connect()) as object;
          if (!seen.has(connection)) await send("SET @who = 'system'");
          seen.add(connection);
          return work();
        });
      await request(() => send('SELECT 1'));
      await outcome(
        request(() =>
          setWho()
            .then(fails)
            .finally(() => send("SET @who = 'system'")),
        ),
      );
      expect(await request(() => read('@who'))).toEqual(['system']);
    });

    it('stay after a call that succeeds', async () => {
      expect(await after(() => call(setWho), '@who', 'fine')).toEqual(['kept', 'ann']);
    });

    it('are all gone after generated statements', async () => {
      const random = new Random(mode.length);
      const all = [...NAMES, ...ODD_NAMES].map((name) => `${name} IS NULL`).join(' AND ');
      const list = `CONCAT_WS(' ', ${all}, @@foreign_key_checks, @@unique_checks, @@collation_connection)`;
      const [clean] = await read(list);
      for (let round = 0; round < 40; round += 1) {
        const statements = generate(random);
        await send("SET @kept = 'old'");
        const result = await after(refuseAfter(...statements), `${list}, @kept`);
        const expected = ['closed', clean, null];
        expect({ statements, result }).toEqual({ statements, result: expected });
      }
    });

    it.each([
      ['a counter', ['SET @who = 0', 'SELECT @who := @who + 1']],
      ['a lone SELECT INTO', ['SELECT 7 INTO @who']],
      ['SELECT INTO for each line of a cart', ['SELECT 7 INTO @who', 'SELECT 8 INTO @who']],
      [':= beside a procedure', ['SELECT @who := 7', 'CALL explain_why()']],
      [
        'a column that is named like a count',
        ['SELECT error_count INTO @who FROM (SELECT 7 AS error_count) t'],
      ],
      ['a second value', ['SET @who = 7', "SELECT 'system' INTO @who"]],
      ['a setting that was reset', ['SET @who = 7, unique_checks = 0', 'SET unique_checks = 1']],
    ])('are gone after %s', async (_name, statements) => {
      expect(await after(refuseAfter(...statements))).toEqual(['closed', null]);
    });

    it('are gone after an earlier call has left a value', async () => {
      await call(setWho);
      expect(await after(refuseAfter('SET @who = 7'))).toEqual(['closed', null]);
    });

    it('cost the connection if other code has set them first', async () => {
      await send("SET @who = 'earlier'");
      expect(await after(refuseAfter('SET @who = 7'))).toEqual(['closed', null]);
    });

    it("are gone beside a start hook's tenant and an end hook's reset", async () => {
      db.subscribers.push({
        afterTransactionStart: ({ manager }) => manager.query("SET @tenant = 'a'"),
        afterTransactionRollback: ({ manager }) => manager.query('SET @tenant = NULL'),
      });
      const inNested = () => call(refuseAfter('SET @who = 7'));
      for (const work of [refuseAfter('SET @who = 7'), inNested, () => db.transaction(inNested)])
        expect(await after(work, '@who, @tenant')).toEqual(['closed', null, null]);
    });

    it('are gone after a SET that has failed halfway', async () => {
      const refusal = refuseAfter('SET @why = (@who := 7) + (SELECT 1 UNION SELECT 2)');
      expect(await after(refusal, '@who', 'ER_SUBQUERY_NO_1_ROW')).toEqual(['closed', null]);
    });

    it.each<[string, Work]>([
      ['a nested call', () => call(() => setWho().then(refuseAfter('SET @who = 7')))],
      ['two nested calls', () => call(() => call(setWho, 'a').then(refuseAfter('SET @who = 7')))],
      ['a loop, to the same value', () => call(() => setWho().then(setWho).then(fails))],
      [
        'a savepoint',
        () => call(() => db.transaction((manager) => manager.query('SET @who = 7').then(fails))),
      ],
      [
        'a call whose caller commits',
        () => call(() => outcome(call(() => setWho().then(fails)))).then(fails),
      ],
      ["the application's transaction", () => db.transaction(() => call(() => setWho().then(fails)))],
      [
        "the application's transaction that commits",
        () => db.transaction(() => outcome(refuseAfter('SET @who = 7')())).then(fails),
      ],
    ])('are gone if they were set in %s', async (_name, work) => {
      const [timeouts] = await read(bench.timeouts);
      expect(await after(work, `@who, ${bench.timeouts}`)).toEqual(['closed', null, timeouts]);
    });

    it.each([
      ['a setting', ['SET @who = 7, FOREIGN_KEY_CHECKS = 0']],
      ['a temporary table', ['SET @who = 7', 'CREATE TEMPORARY TABLE staged (id int)']],
      ["a procedure's argument", ['CALL reserve(@why)', 'SET @who = 7']],
      ["a procedure's own variable", ['CALL explain_why()', 'SET @who = 7']],
      ['a prepared statement', ["SET @who = 'SET @why = 7'", 'PREPARE s FROM @who', 'EXECUTE s']],
    ])('cost the connection beside %s', async (_name, statements) => {
      expect(await after(refuseAfter(...statements), '@who, @why')).toEqual(['closed', null, null]);
    });

    it("cost the connection beside a named lock in the application's transaction", async () => {
      const refusal = refuseAfter('SET @who = 7', "DO GET_LOCK('import', 60)");
      expect(await after(() => db.transaction(refusal))).toEqual(['closed', null]);
    });

    it('cost the connection if a backslash may end a text', async () => {
      await send("SET sql_mode = 'NO_BACKSLASH_ESCAPES'");
      const refusal = refuseAfter("SET @who = 'C:\\', @why = '#'");
      expect(await after(refusal, '@who, @why')).toEqual(['closed', null, null]);
    });

    it('cost the connection after an early end, although its runner goes on', async () => {
      const ended = refuseAfter('SET @who = 7', 'ROLLBACK');
      const reused = async () => {
        const runner = db.createQueryRunner();
        await runner.manager
          .transaction(ended)
          .finally(() => runner.manager.transaction((manager) => manager.query('SELECT 1')))
          .finally(() => runner.release());
      };
      for (const work of [ended, reused])
        expect(await after(work, '@who', 'LOCK_CONFIGURATION')).toEqual(['closed', null]);
    });

    it.each<[string, (reset: string) => Promise<unknown>]>([
      [
        'in finally',
        (reset) =>
          call(() =>
            setWho()
              .then(fails)
              .finally(() => send(reset)),
          ),
      ],
      ['without having changed it', (reset) => refuseAfter(reset)()],
      ['after setting the same value', (reset) => refuseAfter(reset, reset)()],
      ['by INTO', () => refuseAfter('SELECT 7 INTO @who', "SELECT 'system' INTO @who")()],
      [
        "after a start hook's change",
        (reset) => {
          db.subscribers.push({
            afterTransactionStart: ({ manager }) => manager.query("SET @who = 'shop'"),
            beforeTransactionRollback: ({ manager }) => manager.query(reset),
          });
          return call(fails);
        },
      ],
      [
        'with another parameter',
        () =>
          call(() =>
            setWho()
              .then(() => send('SET @who = ?', ['system']))
              .then(fails),
          ),
      ],
      ['with another spelling', () => refuseAfter('SET @who = 7', "SET @`WHO` = 'system'")()],
      [
        'around a nested call',
        (reset) => call(() => call(() => setWho().then(fails)).finally(() => send(reset))),
      ],
      [
        'in an end hook',
        (reset) => {
          db.subscribers.push({ afterTransactionRollback: ({ manager }) => manager.query(reset) });
          return call(() => setWho().then(fails));
        },
      ],
      [
        'on its runner after the rollback',
        async (reset) => {
          const runner = db.createQueryRunner();
          await runner.manager
            .transaction(() => call(() => setWho().then(fails)))
            .finally(() => runner.query(reset))
            .finally(() => runner.release());
        },
      ],
      [
        'too late for its savepoint',
        (reset) =>
          call(async () => {
            const undone = gate();
            let late: Promise<unknown> | undefined;
            await outcome(
              call(async () => {
                await setWho();
                late = outcome(undone.passed.then(() => send(reset)));
                await fails();
              }),
            );
            undone.open();
            expect(await late).toBe('LOCK_NOT_OWNED');
            await fails();
          }),
      ],
    ])("keep the pool's value if the application restores that %s", async (_name, work) => {
      const reset = await giveDefault();
      expect(await after(() => work(reset))).toEqual(['closed', 'system']);
    });

    it('keep a value that a start hook gives each connection once', async () => {
      const seen = new WeakSet<object>();
      db.subscribers.push({
        async afterTransactionStart({ queryRunner }) {
          const connection = (await queryRunner.connect()) as object;
          if (!seen.has(connection)) await queryRunner.query("SET @who = 'system'");
          seen.add(connection);
        },
      });
      await outcome(refuseAfter('SET @who = 7', "SET @who := 'system'")());
      expect(await call(() => read('@who'))).toEqual(['system']);
    });

    it("keep the pool's value if a parallel failure cuts their call off", async () => {
      const [reset, set, checked] = [await giveDefault(), gate(), gate()];
      let late: Promise<unknown> | undefined;
      const slow = () =>
        setWho()
          .then(() => (set.open(), checked.passed))
          .finally(() => send(reset));
      const both = () => Promise.all([(late = db.transaction(slow)), set.passed.then(fails)]);
      expect(await after(() => call(both)).finally(() => checked.open())).toEqual(['closed', 'system']);
      await expect(late).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
    });
  });
});
