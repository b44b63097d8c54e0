/** A shop moves from its own locks to the library in two deployments, and takes each step as the guide words it. */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Redis } from 'ioredis';
import type { LockModuleOptions, LockService } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, In, type EntityManager } from 'typeorm';
import { Masters } from '../support/masters';
import { startWithOrm, times, type OrmApplication } from '../support/orms/orm-application';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

type Work = () => Promise<unknown>;
/** Runs work under the lock of one product. */
type Lock = (id: number, work: Work) => Promise<unknown>;
type Shop = Record<'order' | 'sell', Work>;

const noLock: Lock = (_id, work) => work();

/** An order changes product 1, and calls the nested method for product 2. Customers call that method directly, too. */
function shopOf(db: DataSource, lock: Lock): Shop {
  const add = async (id: number) => {
    const { quantity } = await db.manager.findOneByOrFail(Stock, { id });
    await sleep(2);
    await db.manager.update(Stock, id, { quantity: quantity + 1 });
  };
  const sell = () => lock(2, () => add(2));
  return {
    sell,
    order: () =>
      lock(1, () =>
        add(1)
          .then(sell)
          .then(() => sleep(10)),
      ),
  };
}

/** Puts a lock with all keys around each outermost method. */
function withAllKeys({ order, sell }: Shop, lock: (ids: number[], work: Work) => Promise<unknown>): Shop {
  return { order: () => lock([1, 2], order), sell: () => lock([2], sell) };
}

const keysOf = (ids: number[]) => ids.map((id) => `stock:${id}`);

/** The first of the two deployments that `docs/guides/migrating.md` advises. */
function firstDeployment(db: DataSource, locks: LockService, old: Lock, isTypeormLock: boolean): Shop {
  if (isTypeormLock) {
    const oldOnes = ([id, ...rest]: number[], work: Work): Promise<unknown> =>
      old(id, rest.length === 0 ? work : () => oldOnes(rest, work));
    return withAllKeys(secondDeployment(db, locks), oldOnes);
  }
  return withAllKeys(shopOf(db, old), (ids, work) => locks.run(keysOf(ids), work, { transaction: false }));
}

function secondDeployment(db: DataSource, locks: LockService): Shop {
  return withAllKeys(shopOf(db, noLock), (ids, work) => locks.run(keysOf(ids), work));
}

let masters: Masters;
let redis: Redis;
beforeAll(async () => {
  masters = await Masters.start(3);
  redis = masters.client(masters.servers[0]);
});
afterAll(() => masters.stop());

describeOnDatabases('the migration from another lock', (bench, isPostgres) => {
  const apps: OrmApplication[] = [];
  let prefix: string;

  beforeEach(async () => {
    prefix = `${randomUUID()}:`;
    await bench.dataSource.query('DELETE FROM distributed_lock');
    await bench.dataSource.manager.save(
      Stock,
      [1, 2].map((id) => ({ id, sku: `sku ${id}`, quantity: 0 })),
    );
  });
  afterEach(() => Promise.all(apps.splice(0).map(({ module }) => module.close())));

  const STRATEGIES: Record<string, () => LockModuleOptions['strategy']> = {
    redisLock: () => redisLock({ url: masters.urls[0], prefix }),
    sqlLock: () => sqlLock({ url: bench.server.url }),
    quorumLock: () => quorumLock({ nodes: masters.urls, prefix, retryDelay: 20 }),
    typeormLock: () => typeormLock(),
    'typeormLock and mapped rows': () => typeormLock({ resources: { stock: Stock } }),
  };

  const OLD_LOCKS: Record<string, (db: DataSource) => Lock> = {
    'SET NX': () => async (id, work) => {
      while ((await redis.set(`${prefix}old:${id}`, 'held', 'NX')) === null) await sleep(2);
      return work().finally(() => redis.del(`${prefix}old:${id}`));
    },
    "the database's named lock": (db) => async (id, work) => {
      const runner = db.createQueryRunner();
      try {
        await runner.query(`SELECT ${isPostgres ? `pg_advisory_lock(${id})` : `GET_LOCK('${id}', 600)`}`);
        return await work();
      } finally {
        await runner.query(`SELECT ${isPostgres ? `pg_advisory_unlock(${id})` : `RELEASE_LOCK('${id}')`}`);
        await runner.release();
      }
    },
  };

  async function heldOldLocks(): Promise<unknown[]> {
    const named = isPostgres
      ? "SELECT objid FROM pg_locks JOIN pg_database ON database = oid WHERE datname = current_database() AND locktype = 'advisory'"
      : "SELECT id FROM (SELECT '1' AS id UNION SELECT '2') AS ids WHERE IS_USED_LOCK(id) IS NOT NULL";
    return [...(await redis.keys(`${prefix}old:*`)), ...(await bench.dataSource.query<unknown[]>(named))];
  }

  describe.each(Object.keys(STRATEGIES))('to %s', (strategy) => {
    async function startServer(deployment: string, oldLock: string): Promise<Shop> {
      const db = await bench.openDataSource({ poolSize: 20 });
      const old = OLD_LOCKS[oldLock](db);
      if (deployment === 'old') return shopOf(db, old);
      const app = await startWithOrm(
        {
          strategy: STRATEGIES[strategy](),
          transactions: typeormTransactions(),
          defaults: { transaction: true, waitTime: '2m' },
        },
        { providers: [{ provide: DataSource, useValue: db }] },
      );
      apps.push(app);
      return deployment === 'first'
        ? firstDeployment(db, app.locks, old, strategy.startsWith('typeormLock'))
        : secondDeployment(db, app.locks);
    }

    it.each(
      Object.keys(OLD_LOCKS).flatMap((oldLock) => [
        [oldLock, 'old'],
        [oldLock, 'second'],
      ]),
    )('loses no update from %s, with the first deployment beside the %s one', async (oldLock, other) => {
      const servers = [await startServer('first', oldLock), await startServer(other, oldLock)];
      const done = { orders: 0, sales: 0 };
      const order = async (shop: Shop) => {
        for (let round = 0; round < 5; round += 1) await shop.order().then(() => (done.orders += 1));
      };
      const sell = async (shop: Shop) => {
        while (done.orders < 10 && done.sales < 100)
          await shop.sell().then(() => sleep(5, (done.sales += 1)));
      };
      await Promise.all(servers.flatMap((shop) => [order(shop), sell(shop)]));
      const stocks = await bench.dataSource.manager.find(Stock, { order: { id: 'ASC' } });
      expect([stocks.map(({ quantity }) => quantity), await heldOldLocks()]).toEqual([
        [10, 10 + done.sales],
        [],
      ]);
    });
  });
});

describeOnDatabases('the migration of a cart from pessimistic_write', (bench) => {
  const IDS = [9, 10];
  const apps: OrmApplication[] = [];
  afterEach(() => Promise.all(apps.splice(0).map(({ module }) => module.close())));

  async function checkOut(manager: EntityManager, lock?: { mode: 'pessimistic_write' }): Promise<void> {
    const stocks = await manager.find(Stock, { where: { id: In(IDS) }, lock });
    await sleep(5);
    for (const { id, quantity } of stocks) await manager.update(Stock, id, { quantity: quantity + 1 });
  }

  async function startServer(deployment: string): Promise<Work> {
    const db = await bench.openDataSource();
    const byHand = () => db.transaction((manager) => checkOut(manager, { mode: 'pessimistic_write' }));
    if (deployment === 'old') return byHand;
    const isMapped = deployment === 'second';
    const app = await startWithOrm(
      { strategy: typeormLock({ resources: isMapped ? { stock: Stock } : {} }) },
      { providers: [{ provide: DataSource, useValue: db }] },
    );
    apps.push(app);
    return () => app.locks.run(keysOf(IDS), deployment === 'first' ? byHand : () => checkOut(db.manager));
  }

  it.each(['old', 'second'])(
    'stores every cart, with the first deployment beside the %s one',
    async (other) => {
      await bench.dataSource.manager.save(
        Stock,
        IDS.map((id) => ({ id, sku: `sku ${id}`, quantity: 0 })),
      );
      const servers = [await startServer('first'), await startServer(other)];
      const ends = await Promise.all(servers.map((server) => times(10, () => outcome(server()))));
      expect(ends.flat().filter((end) => end !== 'fine')).toEqual([]);
      const stocks = await bench.dataSource.manager.find(Stock);
      expect(stocks.map(({ quantity }) => quantity)).toEqual([20, 20]);
    },
  );
});
