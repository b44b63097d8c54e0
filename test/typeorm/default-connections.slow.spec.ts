/** How much of its pool `typeormLock()` uses without `maxConnections`. */
import { setTimeout as sleep } from 'node:timers/promises';
import { ConsoleLogger } from '@nestjs/common';
import { outsideLocks, type LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { connectionsInUse } from '../../libs/lock/src/data-layers/typeorm/pools';
import { gate } from '../../libs/lock/src/testing/strategy-contract/checks';
import { eventually } from '../support/eventually';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { printed } from '../support/printed';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

describeOnDatabases('the calls of typeormLock()', (bench, isPostgres) => {
  let app: OrmApplication;
  let db: DataSource;

  async function start(poolSize: number): Promise<LockService> {
    db = await bench.openDataSource({ poolSize });
    app = await startWithOrm(
      { strategy: typeormLock() },
      { providers: [{ provide: DataSource, useValue: db }] },
    );
    return app.locks;
  }

  const rush = (count: number, work: () => Promise<unknown>) =>
    Promise.all(Array.from({ length: count }, (_, index) => app.locks.run(`stock:${index}`, work)));

  afterEach(() => app.module.close());

  it.each([
    [1, 1],
    [3, 1],
    [4, 2],
    [5, 3],
    [10, 8],
  ])('leave two connections of %d, or half, and so run %d at once', async (poolSize, atOnce) => {
    await start(poolSize);
    const free = gate();
    let [running, most] = [0, 0];
    const calls = rush(poolSize + 2, async () => {
      most = Math.max(most, (running += 1));
      await free.passed;
      running -= 1;
    });
    await eventually('they run', () => running === atOnce);
    if (poolSize > 1) await db.query('SELECT 1');
    free.open();
    await calls;
    expect(most).toBe(atOnce);
  });

  it('end an endless recursion at 1,000 savepoints', async () => {
    const locks = await start(2);
    let depth = 0;
    const recurse = (): Promise<void> => locks.run('a', () => ((depth += 1), recurse()));
    await expect(recurse()).rejects.toThrow('1000 transactional calls');
    expect(depth).toBe(1_000);
  });

  /** Resolves when eight calls run, and a ninth waits. */
  async function fill(work: () => Promise<unknown>): Promise<{ calls: Promise<unknown> }> {
    let running = 0;
    const calls = rush(9, () => ((running += 1), work()));
    await eventually('eight run', () => running === 8);
    return { calls };
  }

  it('keep to the size of a pool that stands still, and keep their limit afterwards', async () => {
    const locks = await start(10);
    const [first, second] = [gate(), gate()];
    const { calls } = await fill(() => first.passed);
    const others = Promise.all(Array.from({ length: 6 }, () => db.transaction(() => first.passed)));
    await eventually('the pool is full', () => connectionsInUse(db as never) >= 10);
    await sleep(1_500);
    const inUse = connectionsInUse(db as never);
    first.open();
    await Promise.all([calls, others]);
    expect(inUse).toBe(10);

    await locks.run('first', () => outsideLocks(() => db.query('SELECT 1')));
    const again = await fill(() => second.passed);
    second.open();
    await again.calls;
  });

  if (isPostgres)
    it('log the cure if they wait for code that finds no connection', async () => {
      await start(10);
      app.module.useLogger(new ConsoleLogger());
      const [asks, gaveUp] = [gate(), gate()];
      const needsTwo = () => asks.passed.then(() => Promise.race([db.query('SELECT 1'), gaveUp.passed]));
      const routes = Promise.all([db.transaction(needsTwo), db.transaction(needsTwo)]);
      const { calls } = await fill(() => routes);
      asks.open();
      await eventually(
        'it is logged',
        () => printed().includes('set maxConnections to half'),
        60_000,
      ).finally(gaveUp.open);
      await calls;
    });
});
