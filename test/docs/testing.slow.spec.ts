import { Module, type INestApplicationContext } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { DistributedLock, LockBusyError, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { replaceLocks, type TestLocks } from 'nestjs-distributed-lock/testing';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';
import { loaderOf } from './page';

/** There is no Redis at this address, so an application that needs one would get no lock. */
const NOWHERE = 'redis://127.0.0.1:1';

@Module({ imports: [LockModule.forRoot({ strategy: redisLock({ url: NOWHERE }) })] })
class AppModule {}

const load = loaderOf(['docs/test-and-ship.md', 'docs/guides/testing.md', 'docs/edge-cases/testing.md'], {
  '../src/app.module': { AppModule },
});

describe('the page about tests', () => {
  it('shows a setup file that lets a class made with new run', async () => {
    class Shop {
      @DistributedLock('shop')
      async buy() {
        return 'sold';
      }
    }
    await expect(new Shop().buy()).rejects.toThrow("can't take its lock");
    load('./setup-locks');
    await expect(new Shop().buy()).resolves.toBe('sold');
  });

  it('shows how to start a whole application without its Redis', async () => {
    const { startForTest } = load('./test/start-for-test') as {
      startForTest(): Promise<{ readonly app: INestApplicationContext; readonly locks: TestLocks }>;
    };
    const { app, locks } = await startForTest();
    await expect(app.get(LockService).run('stock:1', () => 'done')).resolves.toBe('done');
    locks.makeBusy('stock:1');
    await expect(app.get(LockService).run('stock:1', () => 'done')).rejects.toThrow(LockBusyError);
    await app.close();
  });

  it('shows how to roll a test back', async () => {
    const { beginTest } = load('./begin-test') as {
      beginTest(source: DataSource): Promise<() => Promise<void>>;
    };
    const bench = await LockBench.open(anyPostgres);
    const { manager } = bench.dataSource;
    const builder = Test.createTestingModule({
      imports: [
        LockModule.forRoot({
          strategy: redisLock({ url: NOWHERE }),
          transactions: typeormTransactions(),
          defaults: { transaction: false },
        }),
      ],
      providers: [{ provide: DataSource, useValue: bench.dataSource }],
    });
    replaceLocks(builder);
    const app = await (await builder.compile()).init();
    const endTest = await beginTest(bench.dataSource);
    const order = (buyer: string) =>
      manager.save('Order', { buyer }).then(() => buyer || Promise.reject(new Error('no buyer')));
    for (const buyer of ['a', ''])
      await outcome(app.get(LockService).run('orders', () => order(buyer), { transaction: true }));
    const counts = [await manager.count('Order'), await endTest().then(() => manager.count('Order'))];
    await app.close().then(() => bench.close());
    expect(counts).toEqual([1, 0]);
  });

  describe('shows tests of', () => void load('./reports.spec'));

  describe('shows a test of several servers, which', () => void load('./settlement.spec'));
});
