import { Injectable, Logger } from '@nestjs/common';
import { Cron, Interval, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { Test, type TestingModule } from '@nestjs/testing';
import { TransactionHost } from '@nestjs-cls/transactional';
import { ExclusiveJob, LockModule, memoryLock, LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { lockedRow, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { type DataSource, SelectQueryBuilder } from 'typeorm';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

type Members = Record<string, unknown>;

const cleanUps: (() => unknown)[] = [];
let warnings: string[];

beforeEach(() => {
  warnings = [];
  jest.spyOn(Logger.prototype, 'warn').mockImplementation((text) => void warnings.push(String(text)));
});

async function cleanUp(): Promise<void> {
  for (const each of cleanUps.splice(0).reverse()) await each();
  jest.restoreAllMocks();
}

afterEach(cleanUp);

async function start(app: TestingModule): Promise<TestingModule> {
  await app.init();
  cleanUps.push(() => app.close());
  return app;
}

/** Takes a member from the object or prototype that has it, until the end of the test. */
function remove(object: unknown, name: string): void {
  let owner = object as object;
  while (!Object.hasOwn(owner, name)) owner = Object.getPrototypeOf(owner) as object;
  const member = Object.getOwnPropertyDescriptor(owner, name) as PropertyDescriptor;
  Reflect.deleteProperty(owner, name);
  cleanUps.push(() => Object.defineProperty(owner, name, member));
}

/** As if the package had renamed a member: its own code finds it, and other code doesn't. */
function hiding<T extends object>(object: T, name: string): T {
  return new Proxy(object, {
    get(_object, key) {
      const member: unknown = key === name ? undefined : Reflect.get(object, key);
      return typeof member === 'function' ? (member.bind(object) as unknown) : member;
    },
  });
}

const expectWarning = (pattern: RegExp) => expect(warnings).toEqual([expect.stringMatching(pattern)]);

describeOnDatabases('a missing private member', (bench, isPostgres) => {
  afterEach(cleanUp);

  function open(name: keyof typeof DATA_LAYERS) {
    const layer = DATA_LAYERS[name](bench.server.url);
    cleanUps.push(() => layer.close());
    return layer;
  }

  describe('of a transaction host', () => {
    it.each(Object.keys(DATA_LAYERS) as 'Knex'[])('is no warning with %s as it is', async (name) => {
      await start(await compileWithHost(open(name), { transactions: clsTransactions() }));
      expect(warnings).toEqual([]);
    });

    it.each([
      ['_options', (host: Members) => remove(host, '_options')],
      ['_options.wrapWithTransaction', (host: Members) => remove(host['_options'], 'wrapWithTransaction')],
    ])('refuses transaction: true without %s', async (member, change) => {
      const app = await compileWithHost(open('Knex'), { transactions: clsTransactions() });
      const host = app.get(TransactionHost);
      Object.defineProperty(host, 'tx', { value: host.tx, configurable: true });
      change(host as never);
      await start(app);
      await expect(app.get(LockService).run('a', () => 1, { transaction: true })).rejects.toMatchObject({
        code: 'LOCK_CONFIGURATION',
        message: expect.stringContaining(member) as string,
      });
    });

    it('refuses a lock inside its transaction without cls', async () => {
      const app = await compileWithHost(open('Knex'), { integrations: { clients: false } });
      const host = app.get<TransactionHost>(TransactionHost);
      const cls = Reflect.get(host, 'cls') as object;
      Reflect.set(host, 'cls', hiding(cls, 'run'));
      const locks = (await start(app)).get(LockService);
      Reflect.set(host, 'cls', cls);
      await expect(host.withTransaction(() => locks.run('a', () => 1))).rejects.toThrow(
        "the library can't see",
      );
      expect(await locks.run('a', () => 1)).toBe(1);
    });

    it.each([
      ['Drizzle', 'session'],
      ['Drizzle', 'dialect'],
      ['Prisma', '_activeProvider'],
      ['Knex', 'context'],
      ['Kysely', 'getExecutor'],
    ] as const)('refuses only transactional calls when %s has no %s', async (name, member) => {
      const layer = open(name);
      const client = hiding(layer.client as object, member);
      const app = await compileWithHost({ ...layer, client }, { transactions: clsTransactions() });
      const locks = (await start(app)).get(LockService);
      await expect(locks.run('a', () => 1, { transaction: true })).rejects.toThrow(
        `${name} has no ${member}`,
      );
      expect(await locks.run('a', () => 1)).toBe(1);
    });
  });

  describe('of TypeORM or its driver', () => {
    async function startWith(change: (dataSource: DataSource) => void): Promise<LockService> {
      const dataSource = await bench.openDataSource();
      change(dataSource);
      const strategy = typeormLock({ resources: { stock: Stock } });
      return (await start(await compileWithDataSource(dataSource, { strategy }))).get(LockService);
    }

    it('is no warning as they are', async () => {
      await startWith(() => undefined);
      expect(warnings).toEqual([]);
    });

    it('warns of an early release if a data source has no mark', async () => {
      const dataSource = await bench.openDataSource();
      remove(dataSource, '@instanceof');
      await start(await compileWithDataSource(dataSource, {}));
      expectWarning(/TypeORM has no @instanceof.*released before the commit/);
    });

    it('warns if query runners have no depth', async () => {
      await startWith(({ driver }) => {
        const create = driver.createQueryRunner.bind(driver);
        driver.createQueryRunner = (mode) => Object.assign(create(mode), { transactionDepth: undefined });
      });
      expectWarning(/TypeORM has no transactionDepth.*Nested transactions/);
    });

    it('warns, and reads the right row, if query builders have no loadRawResults', async () => {
      await bench.dataSource.manager.save(
        Stock,
        [1, 2].map((id) => ({ id, sku: `sku ${id}`, quantity: id })),
      );
      const builders = SelectQueryBuilder.prototype as unknown as Members;
      const { loadRawResults } = builders;
      remove(builders, 'loadRawResults');
      const locks = await startWith(() => undefined);
      expectWarning(/TypeORM has no loadRawResults.*round trip/);
      builders['loadRawResults'] = loadRawResults;
      expect((await locks.run('stock:2', () => lockedRow(Stock))).id).toBe(2);
    });

    if (!isPostgres) return;

    it('warns, and still locks, if pg hides its connection', async () => {
      const locks = await startWith((dataSource) => {
        const runners = Object.getPrototypeOf(dataSource.createQueryRunner()) as {
          connect(): Promise<object>;
        };
        const { connect } = runners;
        jest.spyOn(runners, 'connect').mockImplementation(async function (this: object) {
          return hiding(await connect.call(this), 'connection');
        });
      });
      expectWarning(/pg has no connection.*unnoticed/);
      const calls = [1, 2, 3].map(() => outcome(locks.run('report', () => undefined)));
      expect(await Promise.all(calls)).toEqual(['fine', 'fine', 'fine']);
    });

    it('still locks if the pool of pg hides its queue', async () => {
      const locks = await startWith(({ driver }) => {
        Object.assign(driver, { master: hiding(Reflect.get(driver, 'master') as object, '_pendingQueue') });
      });
      const calls = [1, 2, 3].map(() => outcome(locks.run('report', () => undefined)));
      expect(await Promise.all(calls)).toEqual(['fine', 'fine', 'fine']);
    });
  });
});

describe('a missing private member of @nestjs/schedule', () => {
  async function startJob(
    schedule: MethodDecorator,
    change: (method: object) => void,
    options = {},
  ): Promise<void> {
    @Injectable()
    class Jobs {
      @schedule
      @ExclusiveJob('report', options)
      async report(): Promise<void> {}
    }
    const imports = [ScheduleModule.forRoot(), LockModule.forRoot({ strategy: memoryLock() })];
    change(Jobs.prototype.report);
    await start(await Test.createTestingModule({ imports, providers: [Jobs] }).compile());
  }

  it.each([Cron('0 0 1 1 *'), Interval(3_600_000)])('is no warning as it is', async (schedule) => {
    await startJob(schedule, () => undefined);
    expect(warnings).toEqual([]);
  });

  it('fails the start of a cron job if the registry hides its jobs', async () => {
    const starting = startJob(Cron('0 0 1 1 *'), () => remove(SchedulerRegistry.prototype, 'getCronJobs'));
    await expect(starting).rejects.toThrow(
      /@nestjs\/schedule has no SchedulerRegistry.getCronJobs.*Jobs.report would run on every server/,
    );
    // The scheduler itself needs the method to stop its jobs.
    cleanUps.reverse();
  });

  const hidePeriod = (method: object): void =>
    Reflect.defineMetadata('SCHEDULE_INTERVAL_OPTIONS', { period: 3_600_000 }, method);

  it('fails the start of an interval whose period is hidden', async () => {
    await expect(startJob(Interval(3_600_000), hidePeriod)).rejects.toThrow(
      /@nestjs\/schedule has no .*timeout.*Jobs.report would run on every server/,
    );
  });

  it('starts with the options that this error advises', async () => {
    await startJob(Interval(3_600_000), hidePeriod, { oncePerTick: false, holdAtLeast: '1m' });
    expect(warnings).toEqual([]);
  });
});
