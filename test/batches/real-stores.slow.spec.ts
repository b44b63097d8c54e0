import { randomUUID } from 'node:crypto';
import { Injectable, Logger, type ModuleMetadata } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { context, trace } from '@opentelemetry/api';
import { AsyncLocalStorageContextManager } from '@opentelemetry/context-async-hooks';
import {
  BasicTracerProvider,
  InMemorySpanExporter,
  SimpleSpanProcessor,
} from '@opentelemetry/sdk-trace-base';
import { ClsModule, ClsService } from 'nestjs-cls';
import { DistributedLock, LockModule, LockService, type LockModuleOptions } from 'nestjs-distributed-lock';
import { openTelemetry } from 'nestjs-distributed-lock/opentelemetry';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';

@Injectable()
class Shop {
  readonly runs: string[] = [];

  constructor(
    private readonly dataSource: DataSource,
    private readonly cls: ClsService,
  ) {}

  @DistributedLock('stock:1', { transaction: true, batch: 10, waitTime: 60_000 })
  async sell(_manager: EntityManager | undefined, buyers: string[]): Promise<string[]> {
    this.runs.push(buyers.join());
    await this.dataSource.manager.insert(
      Order,
      buyers.map((buyer) => ({ buyer })),
    );
    const seen = [this.cls.isActive(), trace.getActiveSpan() !== undefined].join();
    return buyers.filter((buyer) => buyer !== 'forgotten').map(() => seen);
  }

  @DistributedLock('page:1', { batch: 10, waitTime: 500, whenUnavailable: 'run', whenBusy: () => ['busy'] })
  async count(visits: string[]): Promise<string[]> {
    return visits;
  }
}

describe('batch on real stores', () => {
  const spans = new InMemorySpanExporter();
  let bench: LockBench;
  let redis: RedisServer;
  let modules: TestingModule[] = [];

  beforeAll(async () => {
    [bench, redis] = await Promise.all([LockBench.open(anyPostgres), startRedis()]);
    context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
    trace.setGlobalTracerProvider(
      new BasicTracerProvider({ spanProcessors: [new SimpleSpanProcessor(spans)] }),
    );
    jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  });
  afterEach(async () => {
    for (const module of modules) await module.close();
    modules = [];
    for (const table of ['stock_order', 'distributed_lock'])
      await bench.dataSource.query(`DELETE FROM ${table}`);
    await bench.clear();
  });
  afterAll(async () => {
    trace.disable();
    context.disable();
    await Promise.all([bench.close(), redis.stop()]);
  });

  async function start(strategy: LockModuleOptions['strategy']) {
    const metadata: ModuleMetadata = {
      imports: [
        ClsModule.forRoot({}),
        LockModule.forRoot({
          strategy,
          transactions: typeormTransactions(),
          defaults: { transaction: false },
          instrumentation: openTelemetry(),
        }),
      ],
      providers: [Shop, { provide: DataSource, useValue: await bench.openDataSource() }],
    };
    const module = await (await Test.createTestingModule(metadata).compile()).init();
    modules.push(module);
    return { module, shop: module.get(Shop), locks: module.get(LockService), source: module.get(DataSource) };
  }

  const stored = async () =>
    (await bench.dataSource.manager.find(Order, { order: { id: 'ASC' } })).map(({ buyer }) => buyer);

  describe.each(['redisLock', 'typeormLock', 'sqlLock'] as const)('with %s', (name) => {
    const strategies = {
      redisLock: () => redisLock({ url: redis.url }),
      sqlLock: () => sqlLock({ url: bench.server.url }),
      typeormLock,
    };
    const open = () => start(strategies[name]());

    it('hides nestjs-cls and the trace from the method, and gives each trace its spans', async () => {
      const { shop, module } = await open();
      spans.reset();
      const request = (buyer: string) =>
        module.get(ClsService).run(() =>
          trace.getTracer('shop').startActiveSpan(buyer, async (span) => {
            const seen = await shop.sell(undefined, [buyer]);
            const own = spans
              .getFinishedSpans()
              .filter((each) => each.parentSpanContext === span.spanContext());
            return [...seen, ...own.map(({ name }) => name)];
          }),
        );
      const expected = ['false,false', 'lock.wait', 'lock.hold'];
      expect(await Promise.all(['ann', 'bob'].map(request))).toEqual([expected, expected]);
      expect([shop.runs, spans.getFinishedSpans().length]).toEqual([['ann,bob'], 4]);
    });

    it('stores nothing of a run with a result too few', async () => {
      const { shop } = await open();
      const calls = ['ann', 'forgotten'].map((buyer) => outcome(shop.sell(undefined, [buyer])));
      expect([await Promise.all(calls), await stored()]).toEqual([Array(2).fill('LOCK_CONFIGURATION'), []]);
    });

    it("runs a call alone in the application's transaction, and undoes only that", async () => {
      const { shop, source } = await open();
      const undone = source.transaction(async () => {
        await shop.sell(undefined, ['undone']);
        throw new Error('changed its mind');
      });
      const runner = source.createQueryRunner();
      const byHand = runner.startTransaction().then(async () => {
        await shop.sell(runner.manager, ['by hand']);
        await runner.rollbackTransaction();
        await runner.release();
      });
      await Promise.all([outcome(undone), byHand, shop.sell(undefined, ['ann'])]);
      expect([shop.runs.sort(), await stored()]).toEqual([['ann', 'by hand', 'undone'], ['ann']]);
    });

    // Its waiters poll, so their order depends on the speed of the machine.
    if (name === 'sqlLock') return;

    it('lets a waiting process go between two runs of another', async () => {
      const [one, other] = [await open(), await open()];
      const lease = await one.locks.acquire('stock:1', { ttl: 60_000 });
      const waiting = (count: number) =>
        eventually('they wait', async () => (await one.locks.inspect('stock:1')).waiters.length === count);
      const calls = Array.from({ length: 30 }, () => one.shop.sell(undefined, ['one']));
      await waiting(1);
      calls.push(other.shop.sell(undefined, ['other']));
      await waiting(2);
      await lease.release();
      await Promise.all(calls);
      expect((await stored()).indexOf('other')).toBeLessThanOrEqual(10);
    });
  });

  it('tells each call a busy lock from a store that is down', async () => {
    const own = await startRedis();
    const { shop, locks } = await start(redisLock({ url: own.url, prefix: `${randomUUID()}:` }));
    const staggered = async () => {
      const first = shop.count(['a']);
      await new Promise((resolve) => setTimeout(resolve, 100));
      return (await Promise.all([first, shop.count(['b']), shop.count(['c'])])).flat();
    };
    try {
      const lease = await locks.acquire('page:1', { ttl: 60_000 });
      // A machine that stands still for a whole waitTime makes Redis look unavailable.
      await eventually(
        'all are told that it is busy',
        async () => (await staggered()).join() === 'busy,busy,busy',
      );
      await lease.release();
    } finally {
      await own.stop();
    }
    await eventually('all run without the lock', async () => (await staggered()).join() === 'a,b,c');
  });
});
