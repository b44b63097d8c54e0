// The round trips to the database of the manual's nested programs. A sale reads the stock and updates it. The counts don't depend on
// the machine.
import { EventEmitter2, EventEmitterModule } from '@nestjs/event-emitter';
import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager, type FindOneOptions } from 'typeorm';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { StatementProxy } from '../support/statement-proxy';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

/** So long that no renewal is counted. */
const HOUR = 3_600_000;
const CART = [1, 2, 3, 4, 5];

/** What a program can do, with the library or by hand. */
interface Shop {
  readonly db: DataSource;
  /** Runs work with these products' keys, or by hand in a transaction, unless `on` already has one. */
  locked(ids: number[], work: (on: EntityManager) => Promise<unknown>, on?: EntityManager): Promise<unknown>;
  sale(id: number, on: EntityManager): Promise<unknown>;
  emitSale(id: number, on: EntityManager): unknown;
}

const sell = (shop: Shop, id: number, on?: EntityManager) =>
  shop.locked([id], (inner) => shop.sale(id, inner), on);

const PROGRAMS: Record<string, (shop: Shop) => Promise<unknown>> = {
  'a sale': (shop) => sell(shop, 1),
  'the same key, nested': (shop) => shop.locked([1], (on) => sell(shop, 1, on)),
  'a checkout of five': (shop) =>
    shop.locked(CART, async (on) => {
      for (const id of CART) await sell(shop, id, on);
    }),
  'another key, nested': (shop) => shop.locked([1], (on) => shop.sale(1, on).then(() => sell(shop, 2, on))),
  'the same and another key, nested': (shop) =>
    shop.locked([1], (on) => shop.locked([1, 2], (inner) => shop.sale(2, inner), on)),
  'a transaction inside': (shop) => shop.locked([1], (on) => on.transaction((inner) => shop.sale(1, inner))),
  'a lock in a transaction': (shop) =>
    shop.db.transaction((on) => on.insert(Order, { buyer: 'ann' }).then(() => sell(shop, 1, on))),
  'a listener with the same key': (shop) =>
    shop.locked([1], (on) => shop.sale(1, on).then(() => shop.emitSale(1, on))),
};

/** In the order of the programs. Lower these numbers when a change saves some. */
const BY_HAND = [4, 4, 12, 6, 4, 6, 5, 6];
const TRIPS = {
  'typeormLock()': {
    PostgreSQL: [4, 6, 26, 9, 7, 6, 9, 8],
    MariaDB: [4, 6, 26, 9, 7, 6, 11, 8],
    MySQL: [4, 6, 26, 9, 7, 6, 16, 8],
  },
  'mapped rows': {
    PostgreSQL: [4, 6, 26, 9, 7, 6, 9, 8],
    MariaDB: [4, 6, 26, 9, 7, 6, 11, 8],
    MySQL: [4, 6, 30, 10, 8, 6, 17, 8],
  },
  'redisLock()': {
    PostgreSQL: [4, 6, 22, 9, 7, 6, 9, 8],
    MariaDB: [4, 6, 22, 9, 7, 6, 10, 8],
    MySQL: [4, 6, 26, 9, 7, 6, 14, 8],
  },
};

async function sale(id: number, on: EntityManager, lock?: FindOneOptions['lock']): Promise<void> {
  const { quantity } = await on.findOneOrFail(Stock, { where: { id }, lock });
  await on.update(Stock, id, { quantity: quantity - 1 });
}

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describeOnDatabases('the round trips of nested programs', (bench, isPostgres, isMysql) => {
  const database = isPostgres ? 'PostgreSQL' : isMysql ? 'MySQL' : 'MariaDB';
  let proxy: StatementProxy;
  let db: DataSource;
  let application: TestingModule | undefined;

  beforeAll(() =>
    bench.dataSource.manager.insert(
      Stock,
      CART.map((id) => ({ id, sku: `sku${id}`, quantity: 1_000 })),
    ),
  );

  beforeEach(async () => {
    await bench.dataSource.query('DELETE FROM distributed_lock');
    proxy = await StatementProxy.open(bench.server.url);
    db = await bench.openDataSource({ poolSize: 2, more: { url: proxy.url } });
  });

  afterEach(async () => {
    await application?.close();
    await bench.clear();
    await proxy.close();
  });

  /** The least of three runs, because the first opens connections. */
  async function tripsOf(shop: Shop): Promise<number[]> {
    const trips = [];
    for (const program of Object.values(PROGRAMS)) {
      let least = Infinity;
      for (let run = 0; run < 3; run += 1) {
        const before = proxy.sent.length;
        await program(shop);
        least = Math.min(least, proxy.sent.length - before);
      }
      trips.push(least);
    }
    return trips;
  }

  async function openShop(strategy: LockStrategyFactory): Promise<Shop> {
    const defaults = { transaction: true, ttl: HOUR, waitTime: HOUR };
    const lockModule = LockModule.forRoot({
      strategy,
      transactions: typeormTransactions({ ttl: HOUR }),
      defaults,
    });
    const imports = [lockModule, EventEmitterModule.forRoot()];
    application = await Test.createTestingModule({
      imports,
      providers: [{ provide: DataSource, useValue: db }],
    }).compile();
    const [locks, events] = [(await application.init()).get(LockService), application.get(EventEmitter2)];
    const shop: Shop = {
      db,
      locked: (ids, work) =>
        locks.run(
          ids.map((id) => `stock:${id}`),
          () => work(db.manager),
        ),
      sale: (id, on) => sale(id, on),
      emitSale: (id) => events.emit('sold', id),
    };
    events.on('sold', (id: number) => void sell(shop, id));
    return shop;
  }

  it('by hand', async () => {
    const lockedSale: Shop['sale'] = (id, on) => sale(id, on, { mode: 'pessimistic_write' });
    const locked: Shop['locked'] = (_ids, work, on) => (on === undefined ? db.transaction(work) : work(on));
    expect(await tripsOf({ db, locked, sale: lockedSale, emitSale: lockedSale })).toEqual(BY_HAND);
  });

  it.each<[keyof typeof TRIPS, () => LockStrategyFactory]>([
    ['typeormLock()', () => typeormLock()],
    ['mapped rows', () => typeormLock({ resources: { stock: Stock } })],
    ['redisLock()', () => redisLock({ url: redis.url, prefix: `nested-trips:${bench.server.port}:` })],
  ])('with %s', async (way, strategy) => {
    expect(await tripsOf(await openShop(strategy()))).toEqual(TRIPS[way][database]);
  });
});
