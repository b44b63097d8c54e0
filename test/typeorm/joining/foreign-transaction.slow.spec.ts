import { Module } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { ClsPluginTransactional, TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterTypeOrm } from '@nestjs-cls/transactional-adapter-typeorm';
import { ClsModule, ClsService } from 'nestjs-cls';
import type { DataSource } from 'typeorm';
import {
  addTransactionalDataSource,
  deleteDataSourceByName,
  initializeTransactionalContext,
  runInTransaction,
  StorageDriver,
} from 'typeorm-transactional';
import { describeOnDatabases, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { Order, Stock } from '../../support/typeorm/stock.entity';

initializeTransactionalContext({ storageDriver: StorageDriver.ASYNC_LOCAL_STORAGE });

describeOnDatabases('beside other transactions', (bench) => {
  let dataSource: DataSource;

  beforeEach(async () => {
    await bench.dataSource.query('DELETE FROM stock_order');
    await bench.dataSource.query('DELETE FROM stock');
    await bench.dataSource.getRepository(Stock).insert({ id: 1, sku: 'chair', quantity: 10 });
    // The lock's own checks take no second connection: one is all that there is.
    dataSource = await bench.openDataSource({ poolSize: 1 });
  });

  const ordersOutside = (): Promise<number> => bench.dataSource.getRepository(Order).count();

  describe('of typeorm-transactional', () => {
    beforeEach(() => {
      deleteDataSourceByName('default');
      addTransactionalDataSource(dataSource);
    });

    it('makes a transaction inside a lock a savepoint of it', async () => {
      const strategy = bench.strategy({ resources: { stock: Stock } }, dataSource);
      const lease = await strategy.acquire(lockRequest('stock:1'));
      await lease.transaction?.run(async () => {
        await runInTransaction(() => dataSource.getRepository(Order).insert({ buyer: 'kept' }));
        const failing = runInTransaction(async () => {
          await dataSource.getRepository(Order).insert({ buyer: 'undone' });
          throw new Error('enough');
        });
        await expect(failing).rejects.toThrow('enough');
        expect(await ordersOutside()).toBe(0);
      });
      await lease.transaction?.commit();
      await lease.release();
      expect(await bench.dataSource.getRepository(Order).find()).toMatchObject([{ buyer: 'kept' }]);
    });

    it('keeps a lock inside a transaction until its commit', async () => {
      const strategy = bench.strategy({}, dataSource);
      await strategy.connect?.();
      const elsewhere = () => outcome(bench.strategy().acquire(lockRequest('inside', { waitTime: 0 })));
      await runInTransaction(async () => {
        await (await strategy.acquire(lockRequest('inside'))).release();
        expect(await elsewhere()).toBe('LOCK_BUSY');
      });
      expect(await elsewhere()).toBe('fine');
    });
  });

  describe('of @nestjs-cls/transactional', () => {
    let application: TestingModule;
    let host: TransactionHost<TransactionalAdapterTypeOrm>;
    let cls: ClsService;

    beforeEach(async () => {
      const DATA_SOURCE = 'the data source';
      @Module({ providers: [{ provide: DATA_SOURCE, useValue: dataSource }], exports: [DATA_SOURCE] })
      class DataSourceModule {}

      application = await Test.createTestingModule({
        imports: [
          ClsModule.forRoot({
            plugins: [
              new ClsPluginTransactional({
                imports: [DataSourceModule],
                adapter: new TransactionalAdapterTypeOrm({ dataSourceToken: DATA_SOURCE }),
              }),
            ],
          }),
        ],
      }).compile();
      host = application.get(TransactionHost);
      cls = application.get(ClsService);
    });

    afterEach(() => application.close());

    it('makes a transaction inside a lock a savepoint of it', async () => {
      const strategy = bench.strategy({}, dataSource);
      const lease = await strategy.acquire(lockRequest('outside'));
      await lease.transaction?.run(() =>
        cls.run(async () => {
          await host.withTransaction(async () => {
            await host.tx.getRepository(Order).insert({ buyer: 'a' });
          });
        }),
      );
      expect(await ordersOutside()).toBe(0);
      await lease.transaction?.commit();
      await lease.release();
      expect(await ordersOutside()).toBe(1);
    });
  });
});
