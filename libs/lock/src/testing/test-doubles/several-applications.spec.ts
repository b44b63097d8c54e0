import { once } from 'node:events';
import { Injectable, type Provider } from '@nestjs/common';
import { Cron, Interval, ScheduleModule, Timeout } from '@nestjs/schedule';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  ExclusiveJob,
  LockModule,
  memoryLock,
  LockService,
  LockShutdownError,
  LockUnavailableError,
} from 'nestjs-distributed-lock';
import { fireTick, LockTestingModule, replaceLocks, TestLocks } from 'nestjs-distributed-lock/testing';
import { eventually } from 'test/support/eventually';

const work = jest.fn<Promise<void>, []>();

@Injectable()
class Jobs {
  @Cron('0 0 1 1 *')
  @ExclusiveJob('cron')
  cron(): Promise<void> {
    return work();
  }

  @Interval(86_400_000)
  @ExclusiveJob('interval')
  interval(): Promise<void> {
    return work();
  }

  @Timeout(86_400_000)
  @ExclusiveJob('timeout', { holdAtLeast: '1h' })
  timeout(): Promise<void> {
    return work();
  }

  @Cron('0 0 1 1 *')
  @ExclusiveJob('unprotected', { oncePerTick: false })
  unprotected(): Promise<void> {
    return work();
  }

  async unscheduled(): Promise<void> {}
}

const providers: Provider[] = [Jobs];

const BUILDERS = {
  'LockTestingModule.forTest()': (locks?: TestLocks) =>
    Test.createTestingModule({ imports: [LockTestingModule.forTest({ locks })], providers }),
  'replaceLocks()': (locks?: TestLocks) => {
    const imports = [LockModule.forRoot({ strategy: memoryLock() }), ScheduleModule.forRoot()];
    const builder = Test.createTestingModule({ imports, providers });
    replaceLocks(builder, locks);
    return builder;
  },
};

describe.each(Object.entries(BUILDERS))('applications with %s', (_name, builderOf) => {
  let apps: TestingModule[];
  let locks: TestLocks;
  let first: LockService;
  let second: LockService;

  async function start(shared?: TestLocks): Promise<LockService> {
    const app = await builderOf(shared).compile();
    app.useLogger(false);
    apps.push(await app.init());
    return app.get(LockService);
  }

  const hasWaiter = (key: string): Promise<unknown> =>
    eventually('a call waits', async () => (await first.inspect(key)).waiters.length > 0);

  beforeEach(async () => {
    work.mockReset().mockResolvedValue();
    [apps, locks] = [[], new TestLocks()];
    [first, second] = [await start(locks), await start(locks)];
  });
  afterEach(() => Promise.all(apps.map((app) => app.close())));

  it('exclude each other only if they share their locks', async () => {
    const apart = await start();
    await first.run('stock:1', async () => {
      await expect(second.tryAcquire('stock:1')).resolves.toBeNull();
      await expect(apart.run('stock:1', () => 'ran', { waitTime: 0 })).resolves.toBe('ran');
    });
    expect(locks.log.map(({ what }) => what)).toEqual(['acquired', 'busy', 'released']);
  });

  it('have one leader, and the next when it closes or loses the lock', async () => {
    const leaders: string[] = [];
    const lead = (service: LockService, name: string): void =>
      void service.lead('feed', async (signal) => void (leaders.push(name), await once(signal, 'abort')), {
        retryDelay: 1,
      });
    lead(first, 'first');
    await eventually('the first leads', () => leaders.length === 1);
    lead(second, 'second');
    await hasWaiter('feed');
    expect(leaders).toEqual(['first']);

    await locks.makeLost('feed');
    await eventually('the second leads', () => leaders.length === 2);
    await hasWaiter('feed');
    await apps[1].close();
    await eventually('the first leads again', () => leaders.length === 3);
    expect(leaders).toEqual(['first', 'second', 'first']);
  });

  it('lose only their own holders and waiters when one closes', async () => {
    const [kept, left] = [await first.acquire('kept'), await second.acquire('left')];
    const staying = first.acquire('left', { waitTime: 60_000 });
    const leaving = second.acquire('kept', { waitTime: 60_000 }).catch((error: unknown) => error);
    await Promise.all([hasWaiter('kept'), hasWaiter('left')]);
    await apps[1].close();

    expect(await leaving).toBeInstanceOf(LockShutdownError);
    expect([kept.isLost, left.isLost]).toEqual([false, true]);
    await Promise.all([kept.release(), (await staying).release()]);
  });

  it('keep a holdAtLeast until the last of them has closed', async () => {
    await first.run('settle', () => undefined, { holdAtLeast: '1h' });
    await apps[0].close();
    await expect(second.tryAcquire('settle')).resolves.toBeNull();
    await apps[1].close();
    await expect((await start(locks)).run('settle', () => 'ran', { waitTime: 0 })).resolves.toBe('ran');
  });

  it('are refused with locks that are no TestLocks', () => {
    expect(() => builderOf({} as never)).toThrow(/locks must be a TestLocks/);
  });

  describe('and fireTick', () => {
    it.each(['cron', 'interval'] as const)('run each tick once: %s', async (method) => {
      await fireTick(apps, Jobs, method);
      expect(work).toHaveBeenCalledTimes(1);
      await fireTick(apps, Jobs, method);
      expect(work).toHaveBeenCalledTimes(2);
    });

    it('run a @Timeout with holdAtLeast once', async () => {
      await fireTick(apps, Jobs, 'timeout');
      expect(work).toHaveBeenCalledTimes(1);
    });

    it('show that a job without oncePerTick runs twice', async () => {
      await fireTick(apps, Jobs, 'unprotected');
      expect(work).toHaveBeenCalledTimes(2);
    });

    it('reject with the error of the run, and do not repeat it', async () => {
      work.mockRejectedValue(new Error('failed'));
      await expect(fireTick(apps, Jobs, 'cron')).rejects.toThrow('failed');
      expect(work).toHaveBeenCalledTimes(1);
    });

    it('try an unavailable store once each', async () => {
      locks.makeUnavailable();
      await expect(fireTick(apps, Jobs, 'cron')).rejects.toThrow(LockUnavailableError);
      expect(locks.log).toHaveLength(2);
    });

    it('leave the tick to the one that has not closed', async () => {
      await apps[0].close();
      await fireTick(apps, Jobs, 'cron');
      expect(work).toHaveBeenCalledTimes(1);
    });

    it('refuse an unscheduled method, and what is no list of applications', async () => {
      await expect(fireTick(apps, Jobs, 'unscheduled')).rejects.toThrow(/can't fire Jobs.unscheduled/);
      await expect(fireTick([], Jobs, 'cron')).rejects.toThrow(/needs a list/);
      await expect(fireTick(apps[0] as never, Jobs, 'cron')).rejects.toThrow(/needs a list/);
    });
  });
});
