import { AsyncLocalStorage } from 'node:async_hooks';
import { Injectable, Logger, Module, type DynamicModule } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { ClsPluginTransactional, Transactional, TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterTypeOrm } from '@nestjs-cls/transactional-adapter-typeorm';
import { ClsModule, UseCls } from 'nestjs-cls';
import {
  afterCommit,
  DistributedLock,
  LockModule,
  LockService,
  memoryLock,
  outsideLocks,
} from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import {
  addTransactionalDataSource,
  deleteDataSourceByName,
  initializeTransactionalContext,
  runInTransaction,
  runOnTransactionCommit,
  StorageDriver,
} from 'typeorm-transactional';
import { eventually } from '../support/eventually';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

initializeTransactionalContext({ storageDriver: StorageDriver.ASYNC_LOCAL_STORAGE });

@Injectable()
class Shop {
  constructor(private readonly host: TransactionHost<TransactionalAdapterTypeOrm>) {}

  @UseCls()
  @Transactional()
  @DistributedLock('stock:<id>')
  async buyInside(id: number): Promise<void> {
    await this.buy(id);
  }

  @UseCls()
  @DistributedLock('stock:<id>')
  @Transactional()
  async buyInOrder(id: number): Promise<void> {
    await this.buy(id);
  }

  private async buy(id: number): Promise<void> {
    const stocks = this.host.tx.getRepository(Stock);
    const { quantity } = await stocks.findOneByOrFail({ id });
    await stocks.update({ id }, { quantity: quantity - 1 });
  }
}

describe('beside @Transactional()', () => {
  let bench: LockBench;
  let app: TestingModule | undefined;
  let warn: jest.SpyInstance;

  beforeAll(async () => {
    bench = await LockBench.open(anyPostgres);
  });

  beforeEach(async () => {
    warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    await bench.dataSource.getRepository(Stock).save({ id: 1, sku: 'chair', quantity: 20 });
  });

  afterEach(async () => {
    await app?.close();
    deleteDataSourceByName('default');
    jest.restoreAllMocks();
  });

  afterAll(() => bench.close());

  async function start(locks: DynamicModule, dataSource = bench.dataSource): Promise<Shop> {
    @Module({ providers: [{ provide: DataSource, useValue: dataSource }], exports: [DataSource] })
    class DataSourceModule {}
    const adapter = new TransactionalAdapterTypeOrm({ dataSourceToken: DataSource });
    const plugins = [new ClsPluginTransactional({ imports: [DataSourceModule], adapter })];
    const imports = [ClsModule.forRoot({ plugins }), DataSourceModule, locks];
    app = await Test.createTestingModule({ imports, providers: [Shop] }).compile();
    return (await app.init()).get(Shop);
  }

  it('a lock inside the transaction loses no update', async () => {
    const shop = await start(
      LockModule.forRoot({ strategy: memoryLock(), defaults: { waitTime: Infinity } }),
    );
    await Promise.all(Array.from({ length: 20 }, () => shop.buyInside(1)));
    expect(await bench.dataSource.getRepository(Stock).findOneBy({ id: 1 })).toMatchObject({ quantity: 0 });
  });

  it('a lock outside a suspended transaction outlives its rollback', async () => {
    const shop = await start(LockModule.forRoot({ strategy: typeormLock() }));
    const host = TransactionHost.getInstance();
    const buy = async () => app?.get(LockService).run('stock:1', () => shop.buyInOrder(1));
    await expect(
      host.withTransaction(() => host.withoutTransaction(buy).then(() => Promise.reject(new Error('no')))),
    ).rejects.toThrow('no');
    expect(await bench.dataSource.getRepository(Stock).findOneBy({ id: 1 })).toMatchObject({ quantity: 19 });
  });

  it('a nested context has no transaction after the commit', async () => {
    await start(LockModule.forRoot({ strategy: typeormLock() }));
    const host = TransactionHost.getInstance();
    const later = await app
      ?.get(LockService)
      .run('cart', () =>
        host.withTransaction(() => host.withTransaction(async () => AsyncLocalStorage.snapshot())),
      );
    expect(later?.(() => host.isTransactionActive())).toBe(false);
  });

  it("the delayed event of a runner's commit is outside the transaction", async () => {
    const source = await bench.openDataSource();
    await start(LockModule.forRoot({ strategy: typeormLock() }), source);
    const host = (app as TestingModule).get(TransactionHost);
    const active: boolean[] = [];
    source.subscribers.push({
      afterTransactionCommit: ({ queryRunner }) =>
        void (queryRunner.isTransactionActive || active.push(host.isTransactionActive())),
    });
    const commit = async () => {
      const runner = source.createQueryRunner();
      await runner.startTransaction();
      await runner.commitTransaction();
    };
    await (app as TestingModule).get(LockService).run('stock:1', () => host.withTransaction(commit));
    expect(active).toEqual([false, false, false]);
  });

  it('a lock around the transaction loses no update, and does not warn', async () => {
    const shop = await start(
      LockModule.forRoot({ strategy: memoryLock(), defaults: { waitTime: Infinity } }),
    );
    await Promise.all(Array.from({ length: 20 }, () => shop.buyInOrder(1)));
    expect(await bench.dataSource.getRepository(Stock).findOneBy({ id: 1 })).toMatchObject({ quantity: 0 });
    expect(warn).not.toHaveBeenCalled();
  });

  it('a lock inside a transaction of typeorm-transactional lasts until its commit', async () => {
    const dataSource = addTransactionalDataSource(await bench.openDataSource());
    await start(
      LockModule.forRoot({
        strategy: memoryLock(),
        transactions: typeormTransactions(),
        defaults: { transaction: false },
      }),
      dataSource,
    );
    const locks = app?.get(LockService);
    await runInTransaction(async () => {
      await locks?.run('stock:1', async () => undefined);
      expect(await locks?.inspect('stock:1')).toMatchObject({ held: true });
    });
    expect(await locks?.inspect('stock:1')).toMatchObject({ held: false });
  });

  it.each(['lock', 'transaction'])(
    'outsideLocks leaves typeorm-transactional when the %s comes first',
    async (first) => {
      const dataSource = addTransactionalDataSource(await bench.openDataSource());
      await start(LockModule.forRoot({ strategy: typeormLock() }), dataSource);
      const stocks = dataSource.getRepository(Stock);
      const locked = async (work: () => Promise<void>) => app?.get(LockService).run('cart', work);
      const work = async () => {
        await outsideLocks(() => stocks.save({ id: 1, quantity: 5 }));
        await outsideLocks(() =>
          runInTransaction(() =>
            stocks.update(1, { quantity: 6 }).then(() => Promise.reject(new Error('no'))),
          ),
        );
      };
      await expect(
        first === 'lock' ? locked(() => runInTransaction(work)) : runInTransaction(() => locked(work)),
      ).rejects.toThrow('no');
      expect(await stocks.findOneBy({ id: 1 })).toMatchObject({ quantity: 5 });
    },
  );

  it.each([
    ['typeormLock()', LockModule.forRoot({ strategy: typeormLock() })],
    [
      'transaction: true',
      LockModule.forRoot({
        strategy: memoryLock(),
        transactions: typeormTransactions(),
        defaults: { transaction: true },
      }),
    ],
  ])('hooks of typeorm-transactional read what was committed with %s', async (_, locks) => {
    const dataSource = addTransactionalDataSource(await bench.openDataSource());
    await start(locks, dataSource);
    const stocks = dataSource.getRepository(Stock);
    for (let quantity = 1; quantity <= 20; quantity += 1) {
      let read: Promise<Stock | null> | undefined;
      await app?.get(LockService).run('stock:1', () =>
        runInTransaction(async () => {
          runOnTransactionCommit(() => void (read = stocks.findOneBy({ id: 1 })));
          await stocks.update({ id: 1 }, { quantity });
        }),
      );
      await eventually('the hook has run', () => read !== undefined);
      expect(await read).toMatchObject({ quantity });
    }
  });

  describe.each([
    ['typeormLock()', LockModule.forRoot({ strategy: typeormLock() })],
    [
      'transaction: true',
      LockModule.forRoot({
        strategy: memoryLock(),
        transactions: typeormTransactions(),
        defaults: { transaction: true },
      }),
    ],
  ])('with %s and typeorm-transactional', (_, locks) => {
    type Work = () => Promise<unknown>;
    const locked = async (work: Work) => app?.get(LockService).run('stock:1', work);

    it.each<[string, (work: Work) => Promise<unknown>, (hook: () => void) => void, number[]]>([
      ['a hook below the lock waits for the real commit', locked, runOnTransactionCommit, [2]],
      [
        'a transaction above the lock delays that hook',
        (work) => runInTransaction(() => locked(work)),
        runOnTransactionCommit,
        [2],
      ],
      ['afterCommit() waits for the real commit', locked, afterCommit, [2]],
    ])('%s', async (_title, call, onCommit, expected) => {
      const dataSource = addTransactionalDataSource(await bench.openDataSource());
      await start(locks, dataSource);
      const heard: number[] = [];
      const save = (quantity: number) =>
        runInTransaction(async () => {
          await dataSource.getRepository(Stock).update({ id: 1 }, { quantity });
          onCommit(() => void heard.push(quantity));
        });
      await expect(call(() => save(1).then(() => Promise.reject(new Error('no'))))).rejects.toThrow('no');
      await call(() => save(2));
      await eventually('the last hook has run', () => heard.includes(2));
      expect(heard).toEqual(expected);
    });
  });
});
