/** Nest's option `instrument` makes each provider a proxy. `observe.slow.spec.ts` has the other ORMs and databases. */
import { AsyncLocalStorage } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import {
  Controller,
  Get,
  Injectable,
  Module,
  Scope,
  UseInterceptors,
  type ModuleMetadata,
} from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { createObserveModule } from '@nestjs/observe';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { getRepositoryToken, TypeOrmModule } from '@nestjs/typeorm';
import {
  DistributedLock,
  DistributedLockInterceptor,
  ExclusiveJob,
  Leader,
  LockEvents,
  LockModule,
  LockService,
  LockStrategyProvider,
  memoryLock,
  type LockModuleOptions,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { replaceLocks, TestLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager, type QueryRunner, type Repository } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { blocksOf } from '../docs/page';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { anyPostgres, LockBench, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';
import { closeObserved, decline, startObserved } from './observed-application';

const [first, second] = [new LockBench(), new LockBench()];
let redis: SharedServer;

beforeAll(async () => {
  [redis] = await Promise.all([sharedRedis(), first.open(anyPostgres), second.open(anyPostgres)]);
});
beforeEach(async () => {
  for (const { dataSource } of [first, second]) {
    await dataSource.query('DELETE FROM distributed_lock');
    await dataSource.manager.save(Stock, { id: 1, sku: 'tea', quantity: 0 });
  }
});
afterEach(() => closeObserved().then(() => Promise.all([first.clear(), second.clear()])));
afterAll(() => Promise.all([first.close(), second.close(), redis.stop()]));

const quantities = () =>
  Promise.all(
    [first, second].map(
      async ({ dataSource }) => (await dataSource.manager.findOneByOrFail(Stock, { id: 1 })).quantity,
    ),
  );
const add = (manager: EntityManager) => manager.increment(Stock, { id: 1 }, 'quantity', 1);
const databaseOf = ({ server: { url } }: LockBench, name?: string) => [
  TypeOrmModule.forRoot({ type: 'postgres', url, name, entities: [Stock, Order] }),
  TypeOrmModule.forFeature([Stock], name),
];
const defaults = { transaction: true, waitTime: 60_000 };
const onRedis = () => redisLock({ url: redis.url, prefix: `${randomUUID()}:` });
const SETUPS = {
  redisLock: () => ({ strategy: onRedis(), transactions: typeormTransactions(), defaults }),
  sqlLock: () => ({
    strategy: sqlLock({ url: first.server.url }),
    transactions: typeormTransactions(),
    defaults,
  }),
  typeormLock: () => ({ strategy: typeormLock(), defaults }),
};

async function startShop(options: LockModuleOptions, more: ModuleMetadata = {}) {
  const imports = [...databaseOf(first), LockModule.forRoot(options), ...(more.imports ?? [])];
  const shop = await startObserved({ ...more, imports });
  const stocks = shop.app.get<Repository<Stock>>(getRepositoryToken(Stock));
  const sell = (afterRead?: () => Promise<unknown>, afterWrite?: () => Promise<unknown>) =>
    shop.inRequest(() =>
      shop.locks.run('stock:1', async () => {
        const { quantity } = await stocks.findOneByOrFail({ id: 1 });
        await afterRead?.();
        await stocks.save({ id: 1, quantity: quantity + 1 });
        await afterWrite?.();
      }),
    );
  return { ...shop, sell };
}

describe.each(Object.entries(SETUPS))('%s with @nestjs/observe', (_name, options) => {
  it('stores each sale, rolls a failed one back, and warns of nothing', async () => {
    const { sell, warnings } = await startShop(options());
    await Promise.all([sell(), sell(), sell()]);
    await expect(sell(undefined, decline)).rejects.toThrow('declined');
    expect([await quantities(), warnings]).toEqual([[3, 0], []]);
  });

  it('refuses the write of a holder that has lost its lock', async () => {
    const { sell, locks } = await startShop(options());
    const [read, resumed] = [gate(), gate()];
    const late = outcome(sell(() => (read.open(), resumed.passed)));
    await read.passed;
    await locks.forceRelease('stock:1');
    await Promise.all([sell(), sell()]).finally(() => resumed.open());
    expect([await late, await quantities()]).toEqual(['LOCK_LOST', [2, 0]]);
  });

  it('leaves other data sources their own database', async () => {
    const { app, inRequest } = await startShop(options(), { imports: databaseOf(second, 'second') });
    const stocks = app.get<Repository<Stock>>(getRepositoryToken(Stock, 'second'));
    await inRequest(() => stocks.increment({ id: 1 }, 'quantity', 1));
    await add(second.dataSource.manager);
    expect(await quantities()).toEqual([0, 2]);
  });
});

describe('the transactions of an application with @nestjs/observe', () => {
  @Injectable()
  class Shop {
    @DistributedLock('stock:1')
    async sell(manager: EntityManager, then?: () => Promise<unknown>) {
      await add(manager);
      await then?.();
    }
  }

  it('take in a locked call, if the proxy has created their manager', async () => {
    const { app, inRequest, locks } = await startShop(SETUPS.redisLock());
    const source = app.get(DataSource);
    const work = () => locks.run('stock:1', () => add(source.manager)).then(decline);
    await expect(inRequest(() => source.createEntityManager().transaction(work))).rejects.toThrow('declined');
    expect(await quantities()).toEqual([0, 0]);
  });

  it.each(['runner', 'manager'])('keep the lock, if their %s is a provider', async (kind) => {
    const useFactory = async (source: DataSource) => {
      const runner = source.createQueryRunner();
      if (kind === 'runner') return runner;
      await runner.startTransaction();
      return runner.manager;
    };
    const providers = [Shop, { provide: 'TX', scope: Scope.REQUEST, inject: [DataSource], useFactory }];
    const { app, inRequest, locks, warnings } = await startShop(SETUPS.redisLock(), { providers });
    const seen = await inRequest(async () => {
      const tx = await app.resolve<unknown, QueryRunner & EntityManager>('TX');
      const [runner, manager] = kind === 'runner' ? [tx, tx.manager] : [tx.queryRunner as QueryRunner, tx];
      if (kind === 'runner') await runner.startTransaction();
      const ends = [
        await outcome(app.get(Shop).sell(manager)),
        await outcome(app.get(Shop).sell(manager, decline)),
      ];
      const { held } = await locks.inspect('stock:1');
      await runner.commitTransaction();
      await runner.release();
      return [...ends, held];
    });
    await eventually('the lock is free', async () => !(await locks.inspect('stock:1')).held);
    expect([seen, await quantities(), warnings]).toEqual([['fine', 'declined', true], [1, 0], []]);
  });

  it('are refused for a route that is an async generator', async () => {
    @Controller('export')
    class Export {
      constructor(private readonly source: DataSource) {}

      @Get()
      @UseInterceptors(DistributedLockInterceptor.of('stock:1'))
      async *rows() {
        await add(this.source.manager);
        yield await decline();
      }
    }
    await expect(startShop(SETUPS.redisLock(), { controllers: [Export] })).rejects.toThrow(
      'Export.rows would stream',
    );
  });

  it('are watched from the start, also without a data layer', async () => {
    const { notes } = await startShop({ strategy: memoryLock() });
    expect(notes).toContainEqual(expect.stringContaining('Patched TypeORM (1 data source)'));
  });

  it('stay under replaceLocks', async () => {
    const builder = Test.createTestingModule(
      {
        imports: [LockModule.forRoot({ strategy: typeormLock() })],
        // An older testing module instruments only values.
        providers: [{ provide: DataSource, useValue: await first.openDataSource() }],
      },
      { instrument: createObserveModule().ObserveInstrument },
    );
    replaceLocks(builder);
    const app = await (await builder.compile()).init();
    const end = await outcome(
      app.get(LockService).run('stock:1', () => add(app.get(DataSource).manager).then(decline)),
    );
    await app.close();
    expect([end, await quantities()]).toEqual(['declined', [0, 0]]);
  });

  it.each([
    ['is a provider', () => typeormLock(), (given: unknown) => given],
    [
      'is in a provider',
      () => ({ strategy: typeormLock() }),
      (given: unknown) => (given as LockModuleOptions).strategy,
    ],
  ])('come from a typeormLock() that %s', async (_title, useFactory, read) => {
    @Module({ providers: [{ provide: 'SETTING', useFactory }], exports: ['SETTING'] })
    class Settings {}
    const locking = LockModule.forRootAsync({
      imports: [Settings],
      inject: ['SETTING'],
      useFactory: (given: unknown) => ({ strategy: read(given) as LockStrategyFactory, defaults }),
    });
    const { app, locks } = await startObserved({ imports: [...databaseOf(first), locking] });
    await locks.run('stock:1', () => add(app.get(DataSource).manager));
    expect(await quantities()).toEqual([1, 0]);
  });
});

describe('a proxy for the current tenant, with @nestjs/observe around it', () => {
  const tenant = new AsyncLocalStorage<DataSource>();
  const LOCKS = `SELECT 1 FROM pg_locks JOIN pg_database d ON d.oid = database WHERE locktype = 'advisory' AND datname = current_database()`;

  it("gets its lock in the tenant's database, and moves no write", async () => {
    const [main, oak] = [await first.openDataSource(), await second.openDataSource()];
    const useValue = new Proxy(main, {
      get: (_main, name): unknown => Reflect.get(tenant.getStore() ?? main, name),
    });
    const { locks } = await startObserved({
      imports: [LockModule.forRoot(SETUPS.typeormLock())],
      providers: [{ provide: DataSource, useValue }],
    });
    const work = async () => {
      await main.manager.save(Stock, { id: 1, quantity: 5 });
      return Promise.all([main, oak].map(async (each) => (await each.query<unknown[]>(LOCKS)).length > 0));
    };
    expect(await tenant.run(oak, () => locks.run('stock:1', work))).toEqual([false, true]);
    expect(await quantities()).toEqual([5, 0]);
    expect(await locks.run('stock:1', work)).toEqual([true, false]);
  });

  /** As a proxy provider of nestjs-cls, it also shows the properties of the current tenant. */
  const forwarding = (current: () => DataSource) =>
    new Proxy(Object.create(DataSource.prototype) as object, {
      get: (_target, name): unknown => Reflect.get(current(), name),
      getOwnPropertyDescriptor: (_target, name) => Reflect.getOwnPropertyDescriptor(current(), name),
    });

  it.each(['redisLock', 'typeormLock'] as const)(
    "begins on each of three tenants' pools, with %s",
    async (setup) => {
      const names = ['elm', 'oak', 'ash'];
      const all = await Promise.all(
        names.map((applicationName) => first.openDataSource({ more: { applicationName } })),
      );
      const { locks } = await startObserved({
        imports: [LockModule.forRoot(SETUPS[setup]())],
        providers: [{ provide: DataSource, useValue: forwarding(() => tenant.getStore() ?? all[0]) }],
      });
      const look = () =>
        first.dataSource.query<unknown[]>(
          `SELECT DISTINCT application_name AS name FROM pg_stat_activity WHERE datname = current_database() AND xact_start IS NOT NULL`,
        );
      for (const [index, name] of names.entries())
        expect(await tenant.run(all[index], () => locks.run('stock:1', look))).toContainEqual({ name });
    },
  );
});

describe('other wrappers of a data source', () => {
  const bound = (source: DataSource) => (_target: object, name: PropertyKey) => {
    const value: unknown = Reflect.get(source, name);
    return typeof value === 'function' && name !== 'constructor' ? (value.bind(source) as unknown) : value;
  };

  it('let the application start, although they work only in a request', async () => {
    const useValue = new Proxy(Object.create(DataSource.prototype) as object, {
      getOwnPropertyDescriptor() {
        throw new Error('No tenant');
      },
    });
    const app = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
      providers: [{ provide: 'TENANT', useValue }],
    }).compile();
    expect(await outcome(app.init())).toBe('fine');
    await app.close();
  });

  it.each<[string, boolean, (source: DataSource) => unknown]>([
    ['none', true, (source) => source],
    ['a proxy that binds', true, (source) => new Proxy(source, { get: bound(source) })],
    ['a proxy of an empty object', false, (source) => new Proxy({}, { get: bound(source) })],
    [
      'a proxy of the class',
      false,
      (source) => new Proxy(Object.create(DataSource.prototype) as object, { get: bound(source) }),
    ],
    [
      'a proxy with runners of its own',
      false,
      (source) =>
        new Proxy(source, {
          get: (target, name): unknown =>
            name === 'createQueryRunner' ? () => source.createQueryRunner() : Reflect.get(target, name),
        }),
    ],
    ['a plain proxy', false, (source) => new Proxy(source, {})],
    ['a copy', false, (source): unknown => Object.create(source)],
  ])('move no query, and roll back or refuse the write: %s', async (_title, joins, wrap) => {
    const source = await first.openDataSource();
    const warnings: string[] = [];
    const app = await Test.createTestingModule({
      imports: [LockModule.forRoot(SETUPS.typeormLock())],
      providers: [{ provide: DataSource, useValue: wrap(source) }],
    })
      .setLogger({ log() {}, error() {}, warn: (line: string) => warnings.push(line) })
      .compile();
    await app.init();
    const atStart = [...warnings];
    const end = await outcome(app.get(LockService).run('stock:1', () => add(source.manager).then(decline)));
    await second.dataSource.query('UPDATE stock SET quantity = 7');
    await app.close();
    expect([end, await quantities()]).toEqual([joins ? 'declined' : 'LOCK_CONFIGURATION', [0, 7]]);
    expect(atStart).toEqual([]);
  });
});

describe('a provider with an alias, with @nestjs/observe', () => {
  it('has one leader and one job, which the dashboard shows', async () => {
    let runs = 0;
    @Injectable()
    class Feed {
      @Leader('feed')
      async lead() {}

      @Cron('* * * * * *')
      @ExclusiveJob('settle', { oncePerTick: true })
      settle() {
        return Promise.resolve(void (runs += 1));
      }
    }
    const { locks, url, warnings } = await startObserved({
      imports: [
        ScheduleModule.forRoot(),
        LockModule.forRoot({ strategy: onRedis() }),
        LockDashboardModule.forRoot({ path: 'locks', guards: [{ canActivate: () => true }] }),
      ],
      providers: [Feed, { provide: 'FEED', useExisting: Feed }],
    });
    expect(warnings).toEqual([]);
    await eventually('the job has run', async () => runs > 0 && (await locks.jobs()).length === 1);
    await eventually('it leads', async () => (await locks.inspect('feed')).held);
    expect(await locks.inspect('feed')).toMatchObject({ waiters: [] });
    await eventually('the page shows it', async () =>
      (await (await fetch(`${url}/locks/overview`)).text()).includes('"leader":"'),
    );
  });
});

describe('TestLocks behind a proxy', () => {
  it('forget a holdAtLeast when their last application closes', async () => {
    const locks = new TestLocks();
    const strategy = new Proxy(locks.nextStrategy(), {});
    await (await strategy.acquire(lockRequest('settle', { holdAtLeast: 3_600_000 }))).release();
    await strategy.close?.();
    const next = locks.nextStrategy();
    expect(await outcome(next.acquire(lockRequest('settle', { waitTime: 0 })))).toBe('fine');
    await next.close?.();
  });
});

it('sees two strategies for one resource, if an instrument passes its proxy on as this', async () => {
  class Shop {
    @DistributedLock('stock:1')
    async sell() {}

    @DistributedLock('stock:1', { strategy: 'other' })
    async restock() {}
  }
  @Module({
    imports: [LockModule.forRoot({ strategy: memoryLock(), strategies: { other: memoryLock() } })],
    providers: [Shop],
  })
  class Root {}
  const get = (target: object, name: PropertyKey) => {
    const value: unknown = Reflect.get(target, name);
    return typeof value === 'function' ? new Proxy(value, {}) : value;
  };
  const instanceDecorator = (it: unknown) =>
    it instanceof LockStrategyProvider ? new Proxy(it, { get }) : it;
  const starting = NestFactory.createApplicationContext(Root, {
    instrument: { instanceDecorator },
    abortOnError: false,
  });
  await expect(starting).rejects.toThrow('locked by two strategies');
});

describe('the wrappers of providers', () => {
  const [, classes = ''] =
    /LOCK_CLASSES = \/(.+)\/;/.exec(blocksOf('docs/reference/integrations.md', 'ts')[0]) ?? [];
  const skipInstrumentation = (it: unknown): boolean => new RegExp(classes).test(it?.constructor.name ?? '');

  class Shop {
    @DistributedLock(['stock:1', 'stock:2', 'stock:3'], { transaction: true })
    async sell() {}
  }

  /** The methods of providers that a locked call calls through an instrument, which traces each of them. */
  async function callsThrough(isSkipped: (it: unknown) => boolean): Promise<string[]> {
    const calls: string[] = [];
    const get = (target: object, name: PropertyKey): unknown => {
      const value: unknown = Reflect.get(target, name);
      if (typeof value !== 'function' || name === 'constructor') return value;
      return function (this: unknown, ...args: unknown[]): unknown {
        calls.push(`${target.constructor.name}.${String(name)}`);
        return Reflect.apply(value, this, args);
      };
    };
    const instanceDecorator = (it: unknown) =>
      it instanceof Object && !(it instanceof Map) && !isSkipped(it) ? new Proxy(it, { get }) : it;
    const transactions = () =>
      ({ isActive: () => false, run: (_: unknown, work: () => unknown) => work() }) as never;
    @Module({ imports: [LockModule.forRoot({ strategy: onRedis(), transactions })], providers: [Shop] })
    class Root {}
    const app = await NestFactory.createApplicationContext(Root, {
      instrument: { instanceDecorator },
      abortOnError: false,
    });
    const shop = app.get(Shop);
    calls.length = 0;
    await shop.sell();
    const ofSale = [...calls];
    await app.close();
    return ofSale;
  }

  it('see the choice of each strategy, and each event', async () => {
    expect(await callsThrough(() => false)).toEqual(
      expect.arrayContaining([`${LockStrategyProvider.name}.nameFor`, `${LockEvents.name}.emit`]),
    );
  });

  it('see nothing of the library with skipInstrumentation for its classes', async () => {
    expect(await callsThrough(skipInstrumentation)).toEqual(['Shop.sell']);
  });
});
