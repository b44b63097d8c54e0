/** A transaction without the key holds a mapped row. The error, `inspect()` and the log must not blame a call. */
import { ConsoleLogger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { QueryRunner } from 'typeorm';
import { eventually } from '../support/eventually';
import { notRun } from '../support/not-run';
import { printed } from '../support/printed';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

const CAUSE = 'transaction without this key';

describeOnDatabases('a row that a transaction without its key holds', (bench, isPostgres, isMysql) => {
  describe.each(['no hooks', 'a subscriber'])('with %s', (hooks) => {
    let app: TestingModule;
    let locks: LockService;
    let stranger: QueryRunner;
    let own: <T>(work: () => Promise<T>) => Promise<T>;

    const sell = (waitTime: number | string, key = 'stock:1') => locks.run(key, () => 'sold', { waitTime });
    const holder = async () => (await locks.inspect('stock:1')).holders.at(0)?.name ?? '';
    const untilWaiting = () => bench.untilWaiting('= 1 FOR UPDATE($| /)');

    beforeEach(async () => {
      const source = await bench.openDataSource();
      if (hooks === 'a subscriber') source.subscribers.push({ afterQuery() {} });
      own = (work) => source.transaction(work);
      app = await compileWithDataSource(source, { strategy: typeormLock({ resources: { stock: Stock } }) });
      app.useLogger(new ConsoleLogger());
      locks = (await app.init()).get(LockService);
      await source.manager.save(
        Stock,
        [1, 2].map((id) => ({ id, sku: `sku-${id}`, quantity: 10 })),
      );
      stranger = bench.dataSource.createQueryRunner();
      await stranger.startTransaction();
      if (isPostgres) await stranger.query("SET LOCAL application_name = 'import'");
      await stranger.manager.increment(Stock, { id: 1 }, 'quantity', 100);
    });

    afterEach(async () => {
      if (stranger.isTransactionActive) await stranger.rollbackTransaction();
      await stranger.release();
      await app.close();
    });

    it('is named in the error of each kind of waiter', async () => {
      await expect(sell(0)).rejects.toThrow(CAUSE);
      await expect(sell(200)).rejects.toThrow(CAUSE);
      await expect(own(() => sell(200))).rejects.toThrow(CAUSE);
      const first = sell('1m');
      await untilWaiting();
      await expect(sell(0)).rejects.toThrow(CAUSE);
      await stranger.commitTransaction();
      expect(await first).toBe('sold');
    });

    it('is not blamed while a call of this process holds the key', async () => {
      const lease = await locks.acquire('stock:2');
      const refusal = await sell(0, 'stock:2').catch(String);
      expect(refusal).toContain('locked by another call');
      expect(refusal).not.toContain(CAUSE);
      expect((await locks.inspect('stock:2')).holders[0].name).toMatch(/^database session \d+( at \S+)?$/);
      await lease.release();
    });

    it('is named in the warning of a long wait', async () => {
      const call = outcome(sell('8s'));
      await eventually('the wait is logged', () => printed().includes('has waited'));
      await stranger.commitTransaction();
      await call;
      const warning = /has waited.*/.exec(printed())?.[0];
      expect(warning).toContain(CAUSE);
      expect(warning).not.toContain('move slow work out of the locked method');
    });

    it('is named by inspect(), and outlives a forced release', async () => {
      const call = outcome(sell('1m'));
      await untilWaiting();
      // MariaDB shows a holder only once it has the row, unless hooks make the row a step of its own.
      if (isPostgres || isMysql || hooks !== 'no hooks') expect(await holder()).toContain(CAUSE);
      else expect(await holder()).toBe('');
      await locks.forceRelease('stock:1');
      await stranger.commitTransaction();
      await call;
      expect(await bench.dataSource.manager.findOneBy(Stock, { id: 1 })).toMatchObject({ quantity: 110 });
    });

    it('has its session named, also behind another waiter', async () => {
      if (!isPostgres) notRun('Only PostgreSQL says which session blocks.');
      const [{ pid }] = (await stranger.query('SELECT pg_backend_pid() AS pid')) as [{ pid: number }];
      const earlier = bench.dataSource.manager.increment(Stock, { id: 1 }, 'quantity', 1);
      await untilWaiting();
      const call = sell('1m');
      await eventually('both wait', async () => (await bench.waitingSessions('')) === 2);
      expect(await holder()).toContain(`${CAUSE}, in database session ${pid} of import`);
      await stranger.commitTransaction();
      await Promise.all([earlier, call]);
    });
  });

  if (!isPostgres) return;

  it('stays unnamed for a role without pg_blocking_pids(), which still sees and ends holders', async () => {
    bench.needsOwnServer();
    for (const sql of [
      "CREATE ROLE shop LOGIN PASSWORD 'shop'",
      'GRANT ALL ON ALL TABLES IN SCHEMA public TO shop',
      'GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO shop',
      'GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO shop',
      'REVOKE EXECUTE ON FUNCTION pg_blocking_pids FROM PUBLIC',
    ])
      await bench.dataSource.query(sql);
    const url = Object.assign(new URL(bench.server.url), { username: 'shop', password: 'shop' }).href;
    const open = async () => {
      const source = await bench.openDataSource({ more: { url } });
      return (await compileWithDataSource(source, { strategy: typeormLock() })).init();
    };
    const apps = [await open(), await open()];
    const [holder, other] = apps.map((app) => app.get(LockService));
    try {
      const lease = await holder.acquire('report');
      expect(await other.inspect('report')).toMatchObject({ held: true, holders: [expect.anything()] });
      expect(await other.forceRelease('report')).toBe(true);
      expect(await other.run('report', () => 'ran')).toBe('ran');
      await outcome(lease.release());
    } finally {
      await Promise.all(apps.map((app) => app.close()));
    }
  });
});
