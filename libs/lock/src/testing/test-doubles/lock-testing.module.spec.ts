import { once } from 'node:events';
import { Injectable, Module } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  ExclusiveJob,
  LockBusyError,
  LockLostError,
  LockModule,
  LockService,
  LockUnavailableError,
  currentLease,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import {
  describeLockStrategy,
  LockTestingModule,
  replaceLocks,
  TestLocks,
} from 'nestjs-distributed-lock/testing';

@Injectable()
class Stock {
  entered = (): void => undefined;
  leave = Promise.resolve();

  @DistributedLock('stock:<id>', { waitTime: 60_000 })
  async decrease(id: number): Promise<unknown> {
    this.entered();
    await this.leave;
    return [id, currentLease()?.signal.aborted];
  }

  @ExclusiveJob('job')
  async job(): Promise<string | undefined> {
    return Promise.resolve('ran');
  }

  @DistributedLock('carefree:<id>', { whenUnavailable: 'run', whenLost: 'ignore', strategy: 'local' })
  async carefree(id: number): Promise<number> {
    return Promise.resolve(id);
  }

  /** Relies on the strategy that claims its resource. */
  @DistributedLock('carefree:<id>')
  async careful(id: number): Promise<unknown> {
    return [id, await this.carefree(id)];
  }

  @DistributedLock('order:<id>', { transaction: true })
  async order(id: number): Promise<unknown> {
    return [id, await this.decrease(id)];
  }
}

/** As an application writes it: nothing of it can be reached. */
@Module({
  imports: [
    LockModule.forRoot({
      strategy: redisLock({ url: 'redis://127.0.0.1:1' }),
      strategies: { local: redisLock({ url: 'redis://127.0.0.1:1', resources: ['carefree'] }) },
      transactions: () => ({ run: (_request, work) => work(), isActive: () => false }),
      defaults: { transaction: false },
    }),
  ],
  providers: [Stock],
})
class AppModule {}

const APPLICATIONS = {
  'LockTestingModule.forTest()': async () => {
    const imports = [LockTestingModule.forTest({ strategies: ['local'] })];
    const app = await Test.createTestingModule({ imports, providers: [Stock] }).compile();
    return { app, locks: app.get(TestLocks) };
  },
  'replaceLocks()': async () => {
    const builder = Test.createTestingModule({ imports: [AppModule] });
    const locks = replaceLocks(builder);
    return { app: await builder.compile(), locks };
  },
};

describe.each(Object.entries(APPLICATIONS))('the locks of %s', (_name, create) => {
  let app: TestingModule;
  let locks: TestLocks;
  let stock: Stock;

  beforeEach(async () => {
    ({ app, locks } = await create());
    app.useLogger(false);
    await app.init();
    stock = app.get(Stock);
  });
  afterEach(() => app.close());

  it('lock, and log grants and releases', async () => {
    await expect(stock.order(1)).resolves.toEqual([1, [1, false]]);
    expect(locks.log).toEqual([
      { what: 'acquired', key: 'order:1' },
      { what: 'acquired', key: 'stock:1' },
      { what: 'released', key: 'stock:1' },
      { what: 'released', key: 'order:1' },
    ]);
  });

  it('are busy after makeBusy, one of them or all', async () => {
    locks.makeBusy('stock:1');
    await expect(stock.decrease(1)).rejects.toThrow(LockBusyError);
    await expect(stock.decrease(2)).resolves.toEqual([2, false]);
    locks.makeBusy();
    await expect(stock.job()).resolves.toBeUndefined();
    locks.makeFree();
    await expect(stock.job()).resolves.toBe('ran');
    expect(locks.log[0]).toEqual({ what: 'busy', key: 'stock:1' });
    locks.reset();
    expect(locks.log).toEqual([]);
  });

  it('free one key after makeBusy or makeUnavailable of all', async () => {
    locks.makeBusy();
    locks.makeFree('stock:1');
    await expect(stock.decrease(1)).resolves.toEqual([1, false]);
    await expect(stock.decrease(2)).rejects.toThrow(LockBusyError);
    locks.makeUnavailable();
    await expect(stock.decrease(1)).rejects.toThrow(LockUnavailableError);
    locks.makeFree('stock:1');
    await expect(stock.decrease(1)).resolves.toEqual([1, false]);
  });

  it('are the same for a strategy that is chosen by name or by resource', async () => {
    await expect(stock.careful(1)).resolves.toEqual([1, 1]);
  });

  it('can have several holders, which lose the lock together', async () => {
    const service = app.get(LockService);
    const readers = [1, 2].map(() => service.acquire('catalogue', { shared: true }));
    const leases = await Promise.all(readers);
    await expect(service.tryAcquire('catalogue')).resolves.toBeNull();
    await locks.makeLost('catalogue');
    expect(leases.map(({ isLost }) => isLost)).toEqual([true, true]);
  });

  it('are unavailable after makeUnavailable', async () => {
    locks.makeUnavailable();
    await expect(stock.decrease(1)).rejects.toThrow(LockUnavailableError);
    await expect(stock.carefree(1)).resolves.toBe(1);
    locks.makeBusy('job');
    await expect(stock.job()).resolves.toBeUndefined();
    locks.reset();
    await expect(stock.decrease(1)).resolves.toEqual([1, false]);
  });

  it('are lost while the method runs, after makeLost', async () => {
    const entered = new Promise<void>((resolve) => (stock.entered = resolve));
    let leave = (): void => undefined;
    stock.leave = new Promise<void>((resolve) => (leave = resolve));
    const running = stock.decrease(1);
    await entered;
    expect(await locks.isHeld('stock:1')).toBe(true);
    await locks.makeLost('stock:1');
    leave();
    await expect(running).rejects.toThrow(LockLostError);
    await expect(running).rejects.toMatchObject({ result: [1, true] });
    expect(locks.log.map(({ what }) => what)).toEqual(['acquired', 'lost']);
    expect(await locks.isHeld('stock:1')).toBe(false);
  });

  it('are lost at once, also for a method that awaits nothing', async () => {
    const running = app.get(LockService).run('stock:1', () => void locks.makeLost('stock:1'));
    await expect(running).rejects.toThrow(LockLostError);
  });

  it.each([
    ['alone', false],
    ['inside a transaction', true],
  ])('log the end of holdAtMost as a loss, %s', async (_where, transaction) => {
    const service = app.get(LockService);
    const overstay = () => service.run('stock:1', ({ signal }) => once(signal, 'abort'), { holdAtMost: 1 });
    const running = transaction ? service.run('order:1', overstay, { transaction }) : overstay();
    await expect(running).rejects.toThrow(LockLostError);
    const ofStock = locks.log.filter(({ key }) => key === 'stock:1');
    expect(ofStock.map(({ what }) => what)).toEqual(['acquired', 'lost']);
  });

  it('log a release when only a reentrant call exceeds its holdAtMost', async () => {
    const service = app.get(LockService);
    const overstay = () => service.run('stock:1', ({ signal }) => once(signal, 'abort'), { holdAtMost: 1 });
    await service.run('stock:1', () => expect(overstay()).rejects.toThrow(LockLostError));
    expect(locks.log.map(({ what }) => what)).toEqual(['acquired', 'released']);
  });

  it('log a forced release as a loss', async () => {
    const lease = await app.get(LockService).acquire('stock:1');
    await app.get(LockService).forceRelease('stock:1');
    await lease.release();
    expect(locks.log.map(({ what }) => what)).toEqual(['acquired', 'lost']);
  });

  it('reject makeLost when no call holds the lock', async () => {
    await expect(locks.makeLost('stock:1')).rejects.toThrow('No call holds "stock:1"');
  });

  it('are not held by a call that has ended, though holdAtLeast keeps them closed', async () => {
    await app.get(LockService).run('settle', () => undefined, { holdAtLeast: 30_000 });
    expect(await locks.isHeld('settle')).toBe(false);
    await expect(locks.makeLost('settle')).rejects.toThrow('No call holds "settle"');
    await expect(app.get(LockService).tryAcquire('settle')).resolves.toBeNull();
  });

  it('let one call run at a time', async () => {
    const lease = await app.get(LockService).acquire('stock:1');
    await expect(app.get(LockService).tryAcquire('stock:1')).resolves.toBeNull();
    await lease.release();
    expect(locks.log.map(({ what }) => what)).toEqual(['acquired', 'busy', 'released']);
  });
});

describeLockStrategy({
  name: 'the locks of tests',
  traits: { scope: 'process', order: 'strict', fencing: true, limits: true },
  create: () => () => new TestLocks().strategy,
});
