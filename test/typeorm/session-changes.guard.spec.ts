/** A failed call's connection is closed if the call has left a change in its session, and only then. */
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { fails } from '../contract/transactions/application-bench';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';

const OF_POSTGRES = [
  ['SELECT pg_advisory_lock(7)', 'SELECT pg_advisory_unlock(7)'],
  ['SELECT pg_try_advisory_lock_shared(8)', 'SELECT pg_advisory_unlock_all()'],
];

const OF_MYSQL = [
  ['SET FOREIGN_KEY_CHECKS = 0', 'SET FOREIGN_KEY_CHECKS = 1'],
  ['/*!40014 SET @old = @@unique_checks, @@session.unique_checks = 0 */', 'SET SESSION unique_checks = @old'],
  ["SET @audit = 'off'", 'SET @audit = NULL'],
  ['CREATE TEMPORARY TABLE staged (id int)', 'DROP TEMPORARY TABLE staged'],
  ['USE information_schema', 'USE `<own>`'],
];

/** The rollback of a call's own transaction releases it anyway. */
const NAMED_LOCK = ["SELECT GET_LOCK('import', 60)", "SELECT RELEASE_LOCK('import')"];

describeWithTwin('MySQL', "a failed call's connection", (bench, isPostgres) => {
  describe.each(['typeormLock', 'typeormTransactions'])('with %s', (mode) => {
    const changes = isPostgres ? OF_POSTGRES : OF_MYSQL;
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
    afterEach(() => app.module.close());

    const send = (sql: string) => db.query<unknown>(sql.replace('<own>', String(db.driver.database)));
    const call = (work: () => Promise<unknown>) => app.locks.run('stock', work, { transaction: true });
    /** A refused ROLLBACK ends the transaction while the method runs, as a deadlock does. */
    const endEarly = () => send('ROLLBACK');
    const stays = async (work: () => Promise<unknown>) => {
      const session = async () =>
        JSON.stringify(await send(isPostgres ? 'SELECT pg_backend_pid()' : 'SELECT CONNECTION_ID()'));
      const before = await session();
      expect(await outcome(work())).toMatch(/^(LOCK_CONFIGURATION|no)$/);
      return before === (await session());
    };

    it.each(changes)('is closed only if the reset of %s comes too late', async (change, reset) => {
      const inTime = () =>
        send(change)
          .then(() => send(reset))
          .then(endEarly);
      const tooLate = () =>
        send(change)
          .then(endEarly)
          .finally(() => send(reset));
      expect([await stays(() => call(inTime)), await stays(() => call(tooLate))]).toEqual([true, false]);
    });

    it.each([changes[0], isPostgres ? changes[1] : NAMED_LOCK])(
      "is closed after %s in the application's transaction",
      async (change, reset) => {
        const around =
          (...statements: string[]) =>
          () =>
            db.transaction(async (manager) => {
              for (const sql of statements) await manager.query(sql);
              await call(endEarly);
            });
        expect([await stays(around(change, reset)), await stays(around(change))]).toEqual([true, false]);
      },
    );

    it.each(['call', 'transaction'])(
      'is closed although the %s around the failed one commits',
      async (outer) => {
        const [change, reset] = changes[0];
        const commits = (work: () => Promise<unknown>) => () =>
          (outer === 'call' ? call(work) : db.transaction(work)).then(fails);
        const failing = () => outcome(call(() => send(change).then(fails)));
        const succeeding = () => call(() => send(change)).then(() => outcome(call(fails)));
        expect([await stays(commits(failing)), await stays(commits(succeeding))]).toEqual([false, true]);
        await send(reset);
      },
    );

    it('is closed although its runner goes on with another transaction', async () => {
      const reused = async () => {
        const runner = db.createQueryRunner();
        await runner.manager
          .transaction(() => call(() => send(changes[0][0]).then(endEarly)))
          .finally(() => runner.manager.transaction((manager) => manager.query('SELECT 1')))
          .finally(() => runner.release());
      };
      expect(await stays(reused)).toBe(false);
    });

    it('is closed although a second failed transaction of its runner has reset its own change', async () => {
      const [[change, reset], [other]] = changes;
      const reused = async () => {
        const runner = db.createQueryRunner();
        const fail = (work: () => Promise<unknown>) =>
          runner.manager.transaction(() => call(() => work().then(endEarly)));
        await fail(() => send(other))
          .finally(() => fail(() => send(change).then(() => send(reset))))
          .finally(() => runner.release());
      };
      expect(await stays(reused)).toBe(false);
    });

    it("stays with a start hook's tenant, and with an end hook's reset", async () => {
      const [change, reset] = changes[0];
      db.subscribers.push({
        afterTransactionStart: ({ manager }) =>
          manager.query(isPostgres ? "SET app.tenant = 'a'" : "SET @tenant = 'a'"),
        afterTransactionRollback: ({ manager }) => manager.query(reset),
      });
      expect(await stays(() => call(() => send(change).then(fails)))).toBe(true);
    });
  });
});
