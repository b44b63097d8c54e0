import { Injectable } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  LockModule,
  LockService,
  memoryLock,
  type LockModuleSettings,
  type LockOptions,
} from 'nestjs-distributed-lock';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

type Options = Pick<LockOptions, 'strategy' | 'transaction'>;

const bench = new LockBench();
let app: TestingModule;

beforeAll(async () => {
  await bench.open(anyPostgres);
  await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 });
});
beforeEach(() => bench.dataSource.query('DELETE FROM stock_order'));
afterEach(() => outcome(app.close()));
afterAll(() => bench.close());

const order = (buyer: string) => bench.dataSource.manager.insert(Order, { buyer });
const fail = () => order('undone').then(() => Promise.reject(new Error('no')));
const ONLY = { strategy: typeormLock() };
const BESIDE = { strategy: memoryLock(), strategies: { rows: typeormLock({ resources: { stock: Stock } }) } };

describe.each(['in production', 'under replaceLocks'])(
  'the option transaction without transactions, %s',
  (where) => {
    async function start(settings: LockModuleSettings, options: Options) {
      @Injectable()
      class Shop {
        @DistributedLock('stock:1', options)
        async sell(work: () => Promise<unknown>): Promise<void> {
          await work();
        }
      }
      const sources = [DataSource, 'shopDataSource'].map((provide) => ({
        provide,
        useValue: bench.dataSource,
      }));
      const builder = Test.createTestingModule({
        imports: [LockModule.forRoot(settings)],
        providers: [Shop, ...sources],
      });
      if (where === 'under replaceLocks') replaceLocks(builder);
      app = await builder.compile();
      return (await app.init()).get(Shop);
    }

    it.each<[string, LockModuleSettings, Options]>([
      ['is the only strategy', ONLY, { transaction: true }],
      ['gets the option from the defaults', { ...ONLY, defaults: { transaction: true } }, {}],
      ['claims the resource', BESIDE, { transaction: true }],
      ['is named by the method', BESIDE, { transaction: true, strategy: 'rows' }],
      [
        'has the named data source',
        { strategy: typeormLock({ dataSource: 'shop' }) },
        { transaction: 'shop' },
      ],
    ])('commits and rolls back when typeormLock() %s', async (_when, settings, options) => {
      const shop = await start(settings, options);
      await shop.sell(() => outcome(shop.sell(fail)).then(() => order('kept')));
      expect(await outcome(shop.sell(fail))).toBe('no');
      expect(await outcome(app.get(LockService).run('stock:1', fail, options))).toBe('no');
      expect(await bench.dataSource.manager.find(Order)).toMatchObject([{ buyer: 'kept' }]);
    });

    it.each<[string, LockModuleSettings, Options]>([
      [
        'strategy',
        { ...ONLY, strategies: { local: memoryLock() } },
        { transaction: true, strategy: 'local' },
      ],
      ['data source', ONLY, { transaction: 'shop' }],
    ])('stops the start for a method with another %s', async (_what, settings, options) => {
      await expect(start(settings, options)).rejects.toThrow('has no transactions');
    });

    it('says that the defaults have asked for a transaction that it lacks', async () => {
      const settings = { ...ONLY, strategies: { local: memoryLock() }, defaults: { transaction: true } };
      await expect(start(settings, { strategy: 'local' })).rejects.toThrow('give it transaction: false');
    });

    it('refuses a call with a key of another strategy', async () => {
      await start(BESIDE, {});
      const call = app.get(LockService).run(['stock:1', 'mail'], fail, { transaction: true });
      await expect(call).rejects.toThrow('has no transactions');
    });
  },
);
