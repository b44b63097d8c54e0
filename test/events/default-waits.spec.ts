/** The module's defaults are meant for calls with a caller. On a real Redis, they cost no event. */
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { Test, type TestingModule } from '@nestjs/testing';
import { DistributedLock, LockModule, LockService, type LockModuleSettings } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

class Totals {
  readonly added: number[] = [];

  @OnEvent('sold')
  @DistributedLock('totals')
  async add(sale: number): Promise<void> {
    this.added.push(sale);
  }
}

const SALES = [1, 2, 3, 4, 5];
let redis: RedisServer;
let app: TestingModule;

beforeEach(async () => (redis = await startRedis()));
afterEach(async () => {
  await app.close();
  await redis.stop();
});

async function start(defaults: LockModuleSettings['defaults']): Promise<LockService> {
  const locks = LockModule.forRoot({ strategy: redisLock({ url: redis.url }), defaults });
  const imports = [EventEmitterModule.forRoot(), locks];
  app = await (await Test.createTestingModule({ imports, providers: [Totals] }).compile()).init();
  return app.get(LockService);
}

const sell = (): Promise<unknown> =>
  Promise.all(SALES.map((sale) => app.get(EventEmitter2).emitAsync('sold', sale)));

it.each([{ waitTime: 0 }, { waitTime: 100, whenUnavailable: 'run' }] as const)(
  'events outwait a busy lock in their order with the defaults %j',
  async (defaults) => {
    const locks = await start(defaults);
    const holder = await locks.acquire('totals', { waitTime: '1m', ttl: '10m' });
    const selling = sell();
    // A later call, which waits longer than the defaults allow.
    expect(await locks.tryAcquire('totals', { waitTime: '2500ms' })).toBeNull();
    expect(app.get(Totals).added).toEqual([]);
    await holder.release();
    await selling;
    expect(app.get(Totals).added).toEqual(SALES);
  },
);

it("events run in an outage with a default whenUnavailable: 'run'", async () => {
  await start({ waitTime: 100, whenUnavailable: 'run' });
  await redis.stop();
  await sell();
  expect(app.get(Totals).added.sort()).toEqual(SALES);
});
