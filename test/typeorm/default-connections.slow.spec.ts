/** How much of its pool `typeormLock()` uses without `maxConnections`. */
import { outsideLocks, type LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { connectionsInUse, connectionsOf } from '../../libs/lock/src/data-layers/typeorm/pools';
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

  it('keep to half after work outside, until 20 calls have had none', async () => {
    const locks = await start(10);
    async function mostAtOnce(): Promise<number> {
      const free = gate();
      let running = 0;
      const calls = rush(9, () => ((running += 1), free.passed));
      await eventually('they run', () => running >= 5 && running === connectionsInUse(db as never));
      const most = running;
      free.open();
      return calls.then(() => most);
    }
    await locks.run('first', () => outsideLocks(() => db.query('SELECT 1')));
    const cautious = await mostAtOnce();
    await rush(11, () => Promise.resolve());
    expect([cautious, await mostAtOnce()]).toEqual([5, 8]);
  });

  it.each([5, 7])(
    'leave no work hanging that needs two connections of %d, and restore the pool',
    async (poolSize) => {
      await start(poolSize);
      const all = gate();
      let running = 0;
      const work = async () => {
        if ((running += 1) === poolSize - 2) all.open();
        await all.passed;
        return outsideLocks(() => db.transaction(() => db.query<unknown>('SELECT 1')));
      };
      expect(await rush(20, work)).toHaveLength(20);
      await eventually('the pool has its size', () => connectionsOf(db as never) <= poolSize);
    },
  );
});
