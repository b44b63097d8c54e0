/** How much of its pool `typeormLock()` uses without `maxConnections`. */
import { outsideLocks, type LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/checks';
import { eventually } from '../support/eventually';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

describeOnDatabases('the calls of typeormLock()', (bench) => {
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

  it.each([5, 7])('leave half of %d while they await work that needs two connections', async (poolSize) => {
    await start(poolSize);
    const work = () => outsideLocks(() => db.transaction(() => db.query('SELECT 1')));
    await app.locks.run('first', () => undefined);
    expect(await rush(30, work)).toHaveLength(30);
  });
});
