/** Each recipe meets a fault, and its caller then does what the page says. */
import { getQueueToken } from '@nestjs/bullmq';
import { ConflictException, type INestApplication, type Type } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import type { Queue } from 'bullmq';
import { LockError, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { fileOf, tablesOf } from './additions';
import { BadDay, FAULTS } from './bad-day';
import { withoutWaitTimes } from './without-wait-times';
import { loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const FOR_ALL = ['reservation', 'repeated-requests', 'upload', 'queues', 'batches'].map(
  (name) => `docs/guides/${name}.md`,
);
/** These two rule out `typeormLock()`. */
const PAGES = [...FOR_ALL, 'docs/guides/long-work.md', 'docs/guides/limits.md'];
const load = loaderOf([...PAGES, README], {}, withoutWaitTimes);
const environment = { ...process.env };

type Methods = Record<string, (...args: unknown[]) => Promise<unknown>>;

describe.each(['redisLock', 'typeormLock'])('with %s', (strategy) => {
  let servers: readonly SharedServer[];
  let badDay: BadDay;
  let app: INestApplication;
  const of = (name: string) => app.get(load(`./${fileOf(name, PAGES)}`)[name] as Type<Methods>);
  const query = (sql: string) => app.get(DataSource).query<unknown[]>(sql);
  const stock = () => query('SELECT quantity FROM stock WHERE id = 1');

  beforeAll(async () => {
    const [redis, postgres] = (servers = [await startRedis(), await sharedPostgres()]);
    process.env['REDIS_URL'] = redis.url;
    badDay = await BadDay.open(postgres.url);
    const locks =
      strategy === 'typeormLock'
        ? { strategy: typeormLock({ connectTimeout: '1m' }) }
        : { strategy: redisLock({ url: redis.url }), transactions: typeormTransactions() };
    const pages = strategy === 'redisLock' ? PAGES : FOR_ALL;
    const module = addedToReadme(pages, load, badDay.url, { ...locks, defaults: { waitTime: 0 } });
    app = (await Test.createTestingModule(module).compile()).createNestApplication({ logger: false });
    await app.listen(0, '127.0.0.1');
    await query(tablesOf(PAGES).join(''));
  });
  beforeEach(() =>
    query(`TRUNCATE reservation, payment, wallet, purchase, cart_order, price, catalog_page, parcel, catalogue;
      UPDATE stock SET quantity = 5`),
  );
  afterAll(async () => {
    await app.close();
    await badDay.close();
    await Promise.all(servers.map((server) => server.stop()));
    process.env = { ...environment };
  });

  describe.each(FAULTS)('after %s', (fault) => {
    const isStored = fault === 'a lost answer to the COMMIT';

    /** The faulty call must fail, and is then over once its lock is free. */
    async function provoke(key: string, write: RegExp, call: () => Promise<unknown>): Promise<unknown> {
      const locks = app.get(LockService);
      const end = await badDay.provoke(fault, { locks, key, write }, call);
      await locks.run(key, () => undefined, { waitTime: '1m' });
      return end;
    }

    it('a seat is not refused, and a repeat reserves and confirms it', async () => {
      for (const [method, write] of [
        ['reserve', /INSERT INTO reservation/],
        ['confirm', /UPDATE reservation/],
      ] as const) {
        const call = () => of('Seats')[method](5, 1);
        expect(await provoke('seat:5', write, call)).toBeInstanceOf(LockError);
        await call();
        await call();
      }
      expect(await query('SELECT customer, expires::text FROM reservation')).toEqual([
        { customer: 1, expires: 'infinity' },
      ]);
      await expect(of('Seats').reserve(5, 2)).rejects.toBeInstanceOf(ConflictException);
    });

    it('a webhook fails, and its next deliveries book it once', async () => {
      await query('INSERT INTO wallet VALUES (1, 0)');
      const deliver = () => of('Payments').receive('p1', 1, 100);
      expect(await provoke('wallet:1', /UPDATE wallet/, deliver)).toBeInstanceOf(LockError);
      await deliver();
      await deliver();
      expect(await query('SELECT balance FROM wallet')).toEqual([{ balance: 100 }]);
    });

    it('an order that is retried with its key is bought once', async () => {
      const post = async () => {
        const response = await fetch(`${await app.getUrl()}/purchases`, {
          method: 'POST',
          headers: { 'content-type': 'application/json', 'idempotency-key': 'a' },
          body: JSON.stringify({ stockId: 1, quantity: 1 }),
        });
        return { ...((await response.json()) as object), status: response.status };
      };
      expect(await provoke('stock:1', /INSERT INTO "purchase"/, post)).toHaveProperty(
        'code',
        fault === 'a busy lock' ? 'LOCK_BUSY' : 'LOCK_LOST',
      );
      expect([await post(), await post()]).toMatchObject([{ status: 201 }, { status: 201 }]);
      expect([await query('SELECT FROM purchase'), await stock()]).toEqual([[{}], [{ quantity: 4 }]]);
    });

    it('further clicks leave one order of the cart', async () => {
      await query("INSERT INTO cart_item VALUES (1, 'fig')");
      const click = () => of('CartController').order({ user: { id: 1 } });
      expect(await provoke('customer:1', /DELETE FROM cart_item/, click)).toBeInstanceOf(LockError);
      if (!isStored) await click();
      await expect(click()).rejects.toThrow('The cart is empty.');
      expect(await query('SELECT items FROM cart_order')).toEqual([{ items: [{ sku: 'fig' }] }]);
    });

    it('a job of BullMQ runs again, and packs its parcel once', async () => {
      const queue = app.get<Queue>(getQueueToken('orders'));
      const add = () => queue.add('pack', { parcel: 'p1', stock: 1 });
      const failOnce = async () => {
        const { id = '' } = await add();
        await eventually('an attempt fails', async () => Boolean((await queue.getJob(id))?.failedReason));
        return id;
      };
      const id = String(await provoke('stock:1', /INSERT INTO parcel/, failOnce));
      await eventually('the job is done', async () => (await queue.getJobState(id)) === 'completed');
      const second = await add();
      await eventually('the same job is done again', () => second.isCompleted());
      expect([await query('SELECT id FROM parcel'), await stock()]).toEqual([
        [{ id: 'p1' }],
        [{ quantity: 4 }],
      ]);
    });

    const LISTS = [
      ['an upload', 'PriceList', 'replace', 'prices', 'price', [{ sku: 'pear', cents: 2 }]],
      ['an import', 'Catalogue', 'import', 'catalogue', 'catalogue', [['pear', 2]]],
    ] as const;

    it.each(strategy === 'redisLock' ? LISTS : [LISTS[0]])(
      '%s leaves one whole list, and can be repeated',
      async (_, name, method, key, table, list) => {
        await query(`INSERT INTO ${table} VALUES ('fig', 1)`);
        const rows = async () =>
          (await query(`SELECT * FROM ${table}`)).map((row) => Object.values(row as Record<string, unknown>));
        const call = () => of(name)[method](list);
        expect(await provoke(key, new RegExp(`INSERT INTO ${table} `), call)).toBeInstanceOf(LockError);
        expect(await rows()).toEqual([isStored ? ['pear', 2] : ['fig', 1]]);
        await call();
        await call();
        expect(await rows()).toEqual([['pear', 2]]);
      },
    );

    it('a batch fails, and the library does not repeat it', async () => {
      const buy = () => of('FlashSale').buy(1, 1);
      expect(await provoke('stock:1', /UPDATE "stock"/, buy)).toBeInstanceOf(LockError);
      expect(await stock()).toEqual([{ quantity: isStored ? 4 : 5 }]);
    });

    if (strategy === 'redisLock')
      it('the next runs of long work store each page once, and announce it', async () => {
        const [pages, announce] = [['data:,1', 'data:,2'], jest.fn()];
        const run = () => of('CatalogSync').run(pages, announce);
        expect(await provoke('catalog-sync', /INSERT INTO catalog_page/, run)).toBeInstanceOf(LockError);
        expect(announce).not.toHaveBeenCalled();
        await run();
        await run();
        expect(announce.mock.calls.flat()).toEqual([...pages, ...pages]);
        expect(await query('SELECT content FROM catalog_page ORDER BY url')).toEqual([
          { content: '1' },
          { content: '2' },
        ]);
      });
  });
});
