import { AsyncLocalStorage } from 'node:async_hooks';
import { Logger } from '@nestjs/common';
import {
  LockBusyError,
  LockHttpException,
  LockModule,
  LockService,
  type LockStrategyFactory,
  LockStrategyProvider,
  memoryLock,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { currentEntityManager, typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import type { EntityManager } from 'typeorm';
import { tuningOf } from '../../libs/lock/src/deprecated/typeorm/options';
import { LockDatabase } from '../../libs/lock/src/data-layers/typeorm/connections/lock-database';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { contextOf } from '../support/typeorm/lock-data-source';
import { Stock } from '../support/typeorm/stock.entity';
import { inApplication } from './scene';

let warn: jest.SpyInstance;
beforeEach(() => (warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation()));
afterEach(() => warn.mockRestore());

const providerOf = (factories: Record<string, LockStrategyFactory>, shutdownTimeout?: number) =>
  new LockStrategyProvider({ factories, shutdownTimeout, resolve: () => undefined as never });

it.each([
  [[100], undefined, 100],
  [[100, 30_000], undefined, 30_000],
  [[100, undefined], undefined, 10_000],
  [[100], 200, 200],
  [[300, undefined], 200, 300],
])('waits for the longest shutdownTimeout of %p and %p', (own, module, expected) => {
  const factories = own.map((shutdownTimeout, index) => [index, memoryLock({ shutdownTimeout })] as const);
  expect(providerOf(Object.fromEntries(factories), module).shutdownTimeout).toBe(expected);
});

it.each([
  ['bypass is 64 instead of 65', () => redisLock({ token: 'REDIS', bypass: 65 })],
  [
    'has shutdownTimeout: 5',
    () => providerOf({ own: (nest) => memoryLock({ shutdownTimeout: 5 })(nest) }).get('own'),
  ],
  [
    'ignores strategy',
    () => LockModule.forRootAsync({ useFactory: () => ({}), strategy: memoryLock() } as object),
  ],
  ['looks for a LockHttpException', () => new LockBusyError({ waited: 0 }) instanceof LockHttpException],
])('warns: %s', (text, use) => {
  use();
  expect(warn.mock.calls).toEqual([[expect.stringContaining(text)]]);
});

it.each([
  ['shutdownTimeout', () => memoryLock({ shutdownTimeout: -1 })],
  ['clientToken', () => redisLock({ token: 'one', clientToken: 'other' })],
  ['driftFactor', () => quorumLock({ nodes: ['a', 'b', 'c'], driftFactor: 1 })],
  ['retryJitter', () => quorumLock({ nodes: ['a', 'b', 'c'], retryJitter: NaN })],
  ['purgeAfter', () => typeormLock({ purgeAfter: 1 })],
  ['deadlockRetries', () => typeormLock({ deadlockRetries: 0.5 })],
  ['isolationLevel', () => typeormTransactions({ isolationLevel: 'SERIALIZABLE' as never })],
])('refuses a wrong %s', (option, use) => {
  expect(use).toThrow(option);
});

describeOnDatabases('old options of TypeORM', (bench) => {
  const managers = new AsyncLocalStorage<EntityManager>();
  const currentManager = () => managers.getStore();

  /** By hand, so that only `currentManager` shows it. */
  async function inTransaction(work: (manager: EntityManager) => Promise<void>) {
    const runner = bench.dataSource.createQueryRunner();
    await runner.startTransaction();
    try {
      await managers.run(runner.manager, () => work(runner.manager));
      await runner.commitTransaction();
    } finally {
      if (runner.isTransactionActive) await runner.rollbackTransaction();
      await runner.release();
    }
  }

  it('loses no update in the transactions of currentManager, which fill the pool', async () => {
    await bench.dataSource.manager.save(Stock, { id: 1, sku: 'tea', quantity: 0 });
    const strategy = bench.strategy({ currentManager, resources: { stock: Stock } });
    const locks = LockModule.forRoot({ strategy: () => strategy, defaults: { waitTime: 60_000 } });
    await inApplication({ imports: [locks] }, async (app) => {
      const add = async (manager: EntityManager) => {
        const { quantity } = await app
          .get(LockService)
          .run('stock:1', () => currentEntityManager().findOneByOrFail(Stock, { id: 1 }));
        await manager.update(Stock, 1, { quantity: quantity + 1 }); // the lock lasts until the commit
      };
      await Promise.all(Array.from({ length: 30 }, () => inTransaction(add)));
    });
    expect(await bench.dataSource.manager.sum(Stock, 'quantity')).toBe(30);
  });

  it('fences in the transaction of currentManager', async () => {
    const transactions = bench.transactions({ currentManager });
    const fence = (token: number) =>
      transactions.run({ fences: [{ key: 'fenced', token }], signal: new AbortController().signal }, () =>
        Promise.resolve(),
      );
    expect(await outcome(inTransaction(() => fence(9).then(() => fence(8))))).toBe('LOCK_STALE');
    expect(await outcome(fence(8))).toBe('fine'); // 9 was rolled back
  });

  it('keeps rows for purgeAfter', async () => {
    const { dataSource } = bench;
    const DAY = 86_400_000;
    await dataSource.query(
      `INSERT INTO distributed_lock VALUES ('old', 'old', 1, 'lease', ${Date.now() - 40 * DAY}, 0, 0)`,
    );
    for (const [purgeAfter, rows] of [
      [Infinity, 1],
      [50 * DAY, 1],
      [30 * DAY, 0],
    ]) {
      await new LockDatabase(contextOf(dataSource), undefined, tuningOf('', { purgeAfter })).purge.run();
      expect(await dataSource.query("SELECT 1 FROM distributed_lock WHERE id = 'old'")).toHaveLength(rows);
    }
  });
});
