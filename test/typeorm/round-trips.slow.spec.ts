// A sale reads the stock, saves it (TypeORM reads again, then updates) and inserts an order. By hand it takes 6 round trips, and
// 4 after its wait. The counts here don't depend on the machine.
import { Logger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import {
  lockedRow,
  SpeedUpDistributedLock1798243200000 as SpeedUp,
  SpeedUpDistributedLockRows1798329600000 as SpeedUpRows,
  typeormLock,
  typeormTransactions,
} from 'nestjs-distributed-lock/typeorm';
import type { EntityManager, QueryRunner } from 'typeorm';
import { createdBy } from '../support/created-by';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { StatementProxy } from '../support/statement-proxy';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeOnDatabases, lockRequest } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

/** So long that no renewal is counted. */
const HOUR = 3_600_000;
const MAPPED = { resources: { stock: Stock } };

type Read = (manager: EntityManager) => Promise<Stock>;
const find: Read = (manager) => manager.findOneByOrFail(Stock, { id: 1 });

async function sale(manager: EntityManager, read: Read) {
  const stock = await read(manager);
  stock.quantity -= 1;
  await manager.save(stock);
  await manager.insert(Order, { buyer: 'a' });
}

const WAYS = [
  { way: 'typeormLock()', options: {}, read: find, trips: [6, 5], mysql3: [6, 7] },
  { way: 'a mapped row', options: MAPPED, read: find, trips: [6, 5], mysql3: [7, 8] },
  { way: 'lockedRow', options: MAPPED, read: () => lockedRow(Stock), trips: [5, 4], mysql3: [6, 7] },
];

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
beforeAll(() => void Logger.overrideLogger(false));
afterAll(() => redis.stop());

describeOnDatabases('the round trips of a sale', (bench, isPostgres, isMysql) => {
  let proxy: StatementProxy;
  let application: TestingModule | undefined;

  beforeAll(() => bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 1_000 }));

  beforeEach(async () => (proxy = await StatementProxy.open(bench.server.url)));

  afterEach(async () => {
    await application?.close();
    await bench.clear();
    await proxy.close();
  });

  /** Resolves to a function that sells once. The first sale has opened the connection. */
  async function openShop(strategy: LockStrategyFactory, read: Read) {
    const dataSource = await bench.openDataSource({ poolSize: 2, more: { url: proxy.url } });
    const transactions = typeormTransactions({ ttl: HOUR });
    application = await (await compileWithDataSource(dataSource, { strategy, transactions })).init();
    const locks = application.get(LockService);
    const sell = (key: string | string[] = 'stock:1') =>
      locks.run(key, () => sale(dataSource.manager, read), { transaction: true, ttl: HOUR, waitTime: HOUR });
    await sell();
    return sell;
  }

  async function count(work: () => Promise<unknown>) {
    const before = proxy.sent.length;
    await work();
    return proxy.sent.length - before;
  }

  /** Alone, and from the commit of another server's holder to its own. */
  async function tripsOf({ options, read }: (typeof WAYS)[number], keys?: string[]) {
    const sell = await openShop(typeormLock(options), read);
    const alone = await count(sell);
    const other = bench.strategy(options);
    const holder = await other.acquire(lockRequest('stock:1', { ttl: HOUR }));
    const waiting = sell(keys);
    await eventually('the sale waits', async () => (await other.inspect?.('stock:1'))?.waiters.length === 1);
    return [alone, await count(() => Promise.all([holder.transaction?.commit(), waiting]))];
  }

  it.each(WAYS)('are $trips with $way: alone, and after a wait', async (way) => {
    expect(await tripsOf(way)).toEqual(way.trips);
  });

  it.each(WAYS)('are as few with $way after a wait for the second key', async (way) => {
    expect(await tripsOf(way, ['sale:1', 'stock:1'])).toEqual(way.trips);
  });

  it('are no more for a call that follows another in its process', async () => {
    const sell = await openShop(typeormLock(MAPPED), () => lockedRow(Stock));
    expect(await count(() => Promise.all([sell(), sell(), sell()]))).toBe(3 * 5);
  });

  it('need no new AbortSignal with typeormLock()', async () => {
    const sell = await openShop(typeormLock(), find);
    const signal = jest.spyOn(AbortController.prototype, 'signal', 'get');
    const known = () => new Set(signal.mock.contexts).size;
    const counts = [await sell().then(known), await sell().then(known)];
    signal.mockRestore();
    expect(counts[1]).toBe(counts[0]);
  });

  it('are no more for a new key', async () => {
    const sell = await openShop(typeormLock(), find);
    expect(await count(() => sell('new key'))).toBe(6);
  });

  it('are 6 in the database with redisLock(), for known and new keys', async () => {
    await bench.dataSource.query('DELETE FROM distributed_lock');
    const sell = await openShop(redisLock({ url: redis.url, prefix: `trips:${bench.server.port}:` }), find);
    expect([await count(sell), await count(() => sell('new fence'))]).toEqual([6, 6]);
  });

  if (isPostgres) {
    const lockRow: Read = (manager) =>
      manager.findOneOrFail(Stock, { where: { id: 1 }, lock: { mode: 'pessimistic_write' } });

    /** The least of 50 sales, because the background work of the process adds to some of them. */
    async function madeBy(sell: () => Promise<unknown>) {
      const made = [];
      while (made.length < 50) made.push(await createdBy(sell));
      return {
        promises: Math.min(...made.map(({ promises }) => promises)),
        timers: Math.min(...made.map(({ timers }) => timers)),
      };
    }

    // Lower these numbers when a change saves some.
    it.each([
      ['typeormLock()', 105, 6, () => typeormLock(), find],
      ['a mapped row', 105, 6, () => typeormLock(MAPPED), find],
      ['lockedRow', 84, 6, () => typeormLock(MAPPED), () => lockedRow(Stock)],
      ['redisLock()', 94, 6, () => redisLock({ url: redis.url, prefix: `made:${bench.server.port}:` }), find],
    ])(
      'take, with %s, at most %d promises and %d timers more than by hand',
      async (_, promises, timers, strategy, read) => {
        const byHand = await madeBy(() => bench.dataSource.transaction((manager) => sale(manager, lockRow)));
        const ours = await madeBy(await openShop(strategy(), read));
        expect(ours.promises - byHand.promises).toBeLessThanOrEqual(promises);
        expect(ours.timers - byHand.timers).toBeLessThanOrEqual(timers);
      },
    );
  }

  if (!isMysql) return;

  describe.each([
    [4, new SpeedUpRows()],
    [3, new SpeedUp()],
  ])('on a table of version %i', (_version, migration) => {
    beforeAll(() =>
      bench.dataSource.transaction((manager) => migration.down(manager.queryRunner as QueryRunner)),
    );

    it.each(WAYS)('are $mysql3 with $way', async (way) => {
      expect(await tripsOf(way)).toEqual(way.mysql3);
    });
  });
});
