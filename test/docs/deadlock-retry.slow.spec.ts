import { randomUUID } from 'node:crypto';
import { Logger } from '@nestjs/common';
import { LockError } from 'nestjs-distributed-lock';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { allSetupsOn, startApplication } from '../programs/applications';
import { INJECTED } from '../support/orms/injected-clients';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { BadDay, FAULTS } from './bad-day';
import { loaderOf } from './page';

type Work = () => Promise<unknown>;
const retryDeadlocks = loaderOf('docs/guides/deadlock-retry.md')('./retry')['retryDeadlocks'] as (
  call: Work,
) => Promise<unknown>;

let redis: SharedServer;
beforeAll(async () => {
  Logger.overrideLogger(false);
  redis = await sharedRedis();
});
afterAll(() => redis.stop());

describeOnDatabases('the retry after a deadlock', (bench, isPostgres) => {
  const table = () => bench.dataSource.driver.escape('Stock');

  beforeEach(async () => {
    await createStock(bench);
    await bench.dataSource.query(`INSERT INTO ${table()} VALUES (2, 0)`);
  });

  /** Two calls change two rows in opposite order. */
  async function expectBothStored(
    locked: (key: string, work: Work) => Promise<unknown>,
    add: (id: number) => Promise<unknown>,
  ) {
    const written = [gate(), gate()];
    let runs = 0;
    const work = async (own: number) => {
      runs += 1;
      await add(1 + own);
      written[own].open();
      await written[1 - own].passed;
      await add(2 - own);
    };
    await Promise.all([0, 1].map((own) => retryDeadlocks(() => locked(`retry:${own}`, () => work(own)))));
    expect(runs).toBeGreaterThan(2);
    expect(await bench.dataSource.query(`SELECT quantity FROM ${table()}`)).toEqual([
      { quantity: 2 },
      { quantity: 2 },
    ]);
  }

  it.each(allSetupsOn(isPostgres).filter(({ strategy }) => strategy !== 'memoryLock'))(
    'stores both calls with $strategy and $client',
    async (setup) => {
      const app = await startApplication(setup, { database: bench.server.url, redis: redis.url });
      await expectBothStored(
        (key, work) => app.locks.run(key, work, { transaction: true }),
        (id) => app.query(`UPDATE ${table()} SET quantity = quantity + 1 WHERE id = ${id}`),
      ).finally(() => app.close());
    },
  );

  it("stores both calls with Prisma's models", async () => {
    const orm = INJECTED['injected Prisma'](bench.server.url);
    const app = await startWithOrm({ transactions: orm.transactions() }, { providers: [orm.provider] });
    await expectBothStored(
      (key, work) => app.locks.run(key, work, { transaction: true }),
      (id) =>
        (orm.client as PrismaClient).stock.update({ where: { id }, data: { quantity: { increment: 1 } } }),
    ).finally(() => app.module.close().then(() => orm.close()));
  });

  if (isPostgres)
    it.each(FAULTS)('repeats no call after %s', async (fault) => {
      const badDay = await BadDay.open(bench.server.url);
      const app = await startApplication(
        { strategy: 'redisLock', client: 'TypeORM' },
        { database: badDay.url, redis: redis.url },
      );
      const key = `retry:${randomUUID()}`;
      const add = () => app.query(`UPDATE ${table()} SET quantity = quantity + 1 WHERE id = 1`);
      const call = jest.fn(() => app.locks.run(key, add, { transaction: true, waitTime: 0 }));
      const end = await badDay
        .provoke(fault, { locks: app.locks, key, write: /quantity \+ 1/ }, () => retryDeadlocks(call))
        .finally(() => app.close().then(() => badDay.close()));
      expect([end, call.mock.calls.length, await quantityOf(bench)]).toEqual([
        expect.any(LockError),
        1,
        Number(fault.includes('COMMIT')),
      ]);
    });

  it('repeats no call that has failed for another reason', async () => {
    const call = jest.fn(() => bench.dataSource.query(`INSERT INTO ${table()} VALUES (2, 0)`));
    await expect(retryDeadlocks(call)).rejects.toThrow(/duplicate/i);
    expect(call).toHaveBeenCalledTimes(1);
  });
});
