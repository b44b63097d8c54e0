/** Options with which Sequelize repeats a statement, or adds to it. */
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { Sequelize, type Transaction } from 'sequelize';
import { createStock, quantityOf, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { openSequelize } from '../support/orms/orms';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';

describeWithTwin('MariaDB', 'Sequelize', (bench, isPostgres) => {
  let sequelize: Sequelize;
  let app: OrmApplication;

  beforeEach(async () => {
    await createStock(bench);
    const options = isPostgres
      ? { dialectOptions: { prependSearchPath: true }, retry: { max: 3, backoffBase: 1 } }
      : { retry: { match: [/Deadlock/i], max: 3 } };
    sequelize = openSequelize(bench.server.url, options);
    app = await startWithOrm(
      { transactions: sequelizeTransactions() },
      { providers: [{ provide: Sequelize, useValue: sequelize }] },
    );
  });
  afterEach(() => app.module.close().then(() => sequelize.close()));

  const call = (work: () => Promise<unknown>, key = 'stock') =>
    app.locks.run(key, () => work(), { transaction: true });

  if (isPostgres) {
    it('undoes only a failed nested call with prependSearchPath', async () => {
      await call(async () => {
        await outcome(call(() => sequelize.query('INSERT INTO "Stock" VALUES (1, 0)'), 'inner'));
        await sequelize.query('UPDATE "Stock" SET quantity = 1');
      });
      expect(await quantityOf(bench)).toBe(1);
    });

    it("fails a call whose COMMIT is refused, and doesn't retry that", async () => {
      await sequelize.query('ALTER TABLE "Stock" ADD UNIQUE (quantity) DEFERRABLE INITIALLY DEFERRED');
      await expect(call(() => sequelize.query('INSERT INTO "Stock" VALUES (2, 0)'))).rejects.toThrow();
    });

    it("releases the savepoints of a call, which would fill the server's table of locks", async () => {
      const held = await call(async () => {
        for (let round = 0; round < 5; round += 1)
          await sequelize.transaction(() => sequelize.query('UPDATE "Stock" SET quantity = 1'));
        const sql = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'";
        return (await sequelize.query(sql))[0].length;
      });
      expect(held).toBe(1);
    });
    return;
  }

  describe.each(['without a lock', 'in a call'])('with retry, %s', (mode) => {
    it.each(['its work', 'its commit', 'its rollback'])(
      'stores no credit that meets a deadlock during %s',
      async (phase) => {
        const other = bench.dataSource.createQueryRunner();
        await other.query('INSERT INTO Stock VALUES (2, 10)');
        await other.startTransaction();
        // The server keeps the transaction that has written more.
        await other.query(`INSERT INTO Stock SELECT seq + 10, 0 FROM ${bench.series(100)}`);
        await other.query('SELECT * FROM Stock WHERE id = 1 FOR UPDATE');
        let credit: Promise<unknown> | undefined;
        const transfer = async (transaction?: Transaction) => {
          await sequelize.query('UPDATE Stock SET quantity = 0 WHERE id = 2', { transaction });
          credit = outcome(sequelize.query('UPDATE Stock SET quantity = 10 WHERE id = 1', { transaction }));
          if (phase === 'its rollback') throw new Error('Declined');
          if (phase === 'its work') await credit;
        };
        const ending = outcome(mode === 'in a call' ? call(transfer) : sequelize.transaction(transfer));
        await bench.untilWaiting('quantity = 10');
        await other.query('SELECT * FROM Stock WHERE id = 2 FOR UPDATE');
        await other.rollbackTransaction().finally(() => other.release());
        const ends = [await ending, await credit];
        expect(await quantityOf(bench)).toBe(0);
        expect(ends).not.toContain('fine');
      },
    );
  });
});
