import { Module } from '@nestjs/common';
import type { INestApplicationContext } from '@nestjs/common';
import { DistributedLock, LockBusyError, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import type { TestLocks } from 'nestjs-distributed-lock/testing';
import { loaderOf } from './page';

/** There is no Redis at this address, so an application that needs one would get no lock. */
const NOWHERE = 'redis://127.0.0.1:1';

@Module({ imports: [LockModule.forRoot({ strategy: redisLock({ url: NOWHERE }) })] })
class AppModule {}

const load = loaderOf('docs/testing.md', { '../app.module': { AppModule } });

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
    const { startForTest } = load('./start-for-test') as {
      startForTest(): Promise<{ readonly app: INestApplicationContext; readonly locks: TestLocks }>;
    };
    const { app, locks } = await startForTest();
    await expect(app.get(LockService).run('stock:1', () => 'done')).resolves.toBe('done');
    locks.makeBusy('stock:1');
    await expect(app.get(LockService).run('stock:1', () => 'done')).rejects.toThrow(LockBusyError);
    await app.close();
  });

  describe('shows tests of', () => void load('./reports.spec'));

  describe('shows a test of several servers, which', () => void load('./settlement.spec'));
});
