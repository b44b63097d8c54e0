/** The cancelling of a lost call's query needs a connection of the application's pool. */
import { MikroORM } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { setTimeout as sleep } from 'node:timers/promises';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { Sequelize } from 'sequelize';
import type { QueryRunner } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { createStock, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions, openSequelize } from '../support/orms/orms';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';

/** A call that waits this long for its cancelling makes its test time out. */
const LONG_WAIT = { waitTime: 3_600_000 };

describeOnDatabases("a lost call's query", (bench, isPostgres) => {
  let app: OrmApplication;
  let query: (sql: string) => Promise<unknown>;
  let close: () => Promise<unknown>;
  let blocker: QueryRunner;

  const update = () => `UPDATE ${bench.dataSource.driver.escape('Stock')} SET quantity = 7`;
  const block = () => blocker.startTransaction().then(() => blocker.query(update()));
  const untilWaiting = (count: number) =>
    eventually('the queries wait', async () => (await bench.waitingSessions('quantity = 7')) >= count);
  const call = (key: string) => outcome(app.locks.run(key, () => query(update()), { transaction: true }));

  const OPEN = {
    async Sequelize() {
      const sequelize = openSequelize(bench.server.url, { pool: { max: 2, acquire: LONG_WAIT.waitTime } });
      query = (sql) => sequelize.query(sql, { type: 'UPDATE' });
      close = () => sequelize.close();
      app = await startWithOrm(
        { transactions: sequelizeTransactions(LONG_WAIT) },
        { providers: [{ provide: Sequelize, useValue: sequelize }] },
      );
    },
    async MikroORM() {
      const orm = await MikroORM.init(mikroOrmOptions(bench.server.url, { pool: { min: 0, max: 2 } }));
      query = (sql) => (orm.em as EntityManager).execute(sql);
      close = () => orm.close();
      app = await startWithOrm(
        { transactions: mikroOrmTransactions(LONG_WAIT) },
        { providers: [{ provide: MikroORM, useValue: orm }] },
      );
    },
  };

  beforeEach(async () => {
    await createStock(bench);
    blocker = bench.dataSource.createQueryRunner();
    await block();
  });
  afterEach(async () => {
    if (blocker.isTransactionActive) await blocker.rollbackTransaction();
    await blocker.release();
    await app.module.close().then(close);
  });

  describe.each(['Sequelize', 'MikroORM'] as const)('with %s', (orm) => {
    beforeEach(() => OPEN[orm]());

    it('is cancelled if the pool has room', async () => {
      const ending = call('a');
      await untilWaiting(1);
      await app.lose('a');
      await eventually(
        'the query has ended',
        async () => (await bench.waitingSessions('quantity = 7')) === 0,
      );
      expect(await ending).toBe('LOCK_LOST');
    });

    it('frees its connection at its end if such calls fill the pool', async () => {
      const endings = [call('a'), call('b')];
      await untilWaiting(2);
      endings.push(outcome(query(update())));
      await Promise.all([app.lose('a'), app.lose('b')]);
      // The cancelling begins after 100 ms.
      await sleep(300);
      await blocker.rollbackTransaction();
      expect(await Promise.all(endings)).toEqual(['LOCK_LOST', 'LOCK_LOST', 'fine']);
    });
  });

  it("spares the connection's next user if the cancelling arrives late", async () => {
    await OPEN.Sequelize();
    const sequelize = app.module.get(Sequelize);
    const [isHeld, mayGo, isAnswered] = [gate(), gate(), gate()];
    // The second statement outside a transaction is the cancelling. The first asks for the clock.
    const outside: object[] = [];
    const ending = call('a');
    await untilWaiting(1);
    sequelize.addHook('beforeQuery', async (options) => {
      if (options.transaction !== null || outside.push(options) !== 2) return;
      isHeld.open();
      await mayGo.passed;
    });
    let cancelling: unknown;
    sequelize.addHook('afterQuery', (options, sent) => {
      if (options !== outside[1]) return;
      cancelling = Reflect.get(sent, 'sql');
      isAnswered.open();
    });
    await app.lose('a');
    await isHeld.passed;
    await blocker.rollbackTransaction();
    await ending;
    await block();
    const stranger = outcome(query(update()));
    await untilWaiting(1);
    mayGo.open();
    await isAnswered.passed;
    await blocker.rollbackTransaction();
    expect(cancelling).toMatch(isPostgres ? 'pg_cancel_backend' : 'KILL QUERY');
    expect(await stranger).toBe('fine');
  });
});
