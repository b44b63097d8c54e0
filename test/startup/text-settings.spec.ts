import { Controller, Get, Injectable, UseInterceptors, type INestApplication } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  createLocks,
  DistributedLock,
  DistributedLockInterceptor,
  LockBusyError,
  LockModule,
  LockService,
  memoryLock,
  type LockModuleSettings,
  type LockRequest,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';

@Injectable()
class Shop {
  @DistributedLock('stock:<id>', { waitTime: '5000', ttl: '30s', shared: 'false', transaction: 'false' })
  async sell(id: number): Promise<number> {
    return id;
  }
}

@Controller()
class Pages {
  @Get()
  @UseInterceptors(DistributedLockInterceptor.of('page', { waitTime: '0', limit: '1' }))
  page(): string {
    return 'page';
  }
}

let app: INestApplication | undefined;
let requests: LockRequest[];

const recording =
  (factory: LockStrategyFactory): LockStrategyFactory =>
  (nest) => {
    const strategy = factory(nest);
    const acquire = strategy.acquire.bind(strategy);
    return Object.assign(strategy, {
      acquire: (request: LockRequest) => (requests.push(request), acquire(request)),
    });
  };

async function start(settings: LockModuleSettings): Promise<INestApplication> {
  const imports = [LockModule.forRootAsync({ useFactory: () => ({ strategy: memoryLock(), ...settings }) })];
  const module = await Test.createTestingModule({
    imports,
    providers: [Shop],
    controllers: [Pages],
  }).compile();
  return (app = await module.createNestApplication({ logger: false }).init());
}

beforeEach(() => (requests = []));
afterEach(async () => {
  await app?.close();
  app = undefined;
  jest.restoreAllMocks();
});

describe('settings as text', () => {
  it('reach the store as numbers from a method and the defaults', async () => {
    const started = await start({
      strategy: recording(memoryLock()),
      defaults: { holdAtLeast: '1ms' },
      shutdownTimeout: '5s',
    });

    await started.get(Shop).sell(1);

    expect(requests).toMatchObject([{ waitTime: 5_000, ttl: 30_000, holdAtLeast: 1, limit: undefined }]);
  });

  it('work in LockService and in a lease', async () => {
    const locks = (await start({ strategy: recording(memoryLock()) })).get(LockService);

    await locks.run('a', (lease) => lease.extend('5m'), { waitTime: 'Infinity', limit: '2' });
    await locks.lead('b', async () => undefined, { ttl: '1m', retryDelay: '1s' });
    await locks.run(
      'c',
      async (lease) => {
        await lease.extend('1h');
        expect(lease.remaining).toBeGreaterThan(1_800_000);
      },
      { holdAtMost: '10m' },
    );

    expect(requests).toMatchObject([{ waitTime: Infinity, limit: 2 }, { ttl: 60_000 }, {}]);
  });

  it('set the answers over HTTP', async () => {
    const started = await start({ http: { busy: '429', retryAfter: '2m' } });
    await started.listen(0, '127.0.0.1');
    const held = await started.get(LockService).acquire('page');

    const answer = await fetch(await started.getUrl());

    expect([answer.status, answer.headers.get('retry-after')]).toEqual([429, '120']);
    await held.release();
  });

  it('route the keys of a list of resources', async () => {
    const strategies = { other: memoryLock({ resources: 'stock, cart' }) };
    const locks = (await start({ strategy: memoryLock(), strategies })).get(LockService);
    const held = await locks.acquire('cart:1');

    await expect(locks.acquire('cart:1', { strategy: 'other', waitTime: 0 })).rejects.toThrow(LockBusyError);
    await held.release();
  });

  it.each([
    [{ ttl: 'long' }, /ttl must be .*'30s'.*got 'long'/],
    [{ waitTime: '5.000' }, /waitTime must be .*got '5.000'/],
    [{ ttl: '30' }, /ttl must be a number of milliseconds from 100/],
  ])('are refused by name: %j', async (defaults, message) => {
    await expect(start({ defaults })).rejects.toThrow(message);
  });

  it.each(['stock:', 'stock:*', 'stock,cart', '<tenant>'])(
    'fail the start with the resource %s, also without a locked method',
    async (resource) => {
      const strategies = { other: memoryLock({ resources: [resource] }) };

      await expect(start({ strategies })).rejects.toThrow('first segment of the keys');
      await expect(createLocks({ strategy: memoryLock(), strategies })).rejects.toThrow(
        'first segment of the keys',
      );
    },
  );
});
