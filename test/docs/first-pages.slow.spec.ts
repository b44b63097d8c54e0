/** The methods of the README and its four pages, also on a bad day. `pasted-first-pages.cases.ts` runs them in real processes. */
import { once } from 'node:events';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { Logger, type ExceptionFilter, type INestApplication, type Type } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockError, LockModule, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { fileOf, metadataOf, tablesOf } from './additions';
import { BadDay, FAULTS } from './bad-day';
import { loaderOf } from './page';
import { FIRST_PAGES } from './first-pages';
import { addedToReadme } from './readme-module';

const load = loaderOf(FIRST_PAGES);

type Methods = Record<string, (...args: unknown[]) => Promise<unknown>>;
const classOf = (name: string) => load(`./${fileOf(name, FIRST_PAGES)}`)[name] as Type<Methods>;

const { EnvelopeFilter } = loaderOf('docs/guides/http.md')('./envelope.filter') as Record<
  string,
  Type<ExceptionFilter>
>;

describe.each(['typeormLock', 'redisLock'])('the first pages with %s', (strategy) => {
  let redis: SharedServer;
  let postgres: SharedServer;
  let badDay: BadDay;
  /** The first is behind the proxy of the bad day, and doesn't wait for a lock. */
  let apps: INestApplication[];

  const of = (name: string, server = 0) => apps[server].get(classOf(name));
  const query = (sql: string) => apps[1].get(DataSource).query<Record<string, unknown>[]>(sql);
  const left = async () => (await query('SELECT quantity FROM stock WHERE id = 1'))[0]['quantity'];
  const untilFree = () => apps[0].get(LockService).run(['sale:a', 'stock:1'], () => {}, { waitTime: '1m' });
  const provoke = (fault: (typeof FAULTS)[number], call: () => Promise<unknown>) =>
    badDay.provoke(
      fault,
      { locks: apps[0].get(LockService), key: 'stock:1', write: /^UPDATE "?stock/ },
      call,
    );
  const post = async (server: number, id: number) => {
    const answer = await fetch(`${await apps[server].getUrl()}/sales/${id}`, { method: 'POST' });
    return { status: answer.status, body: await answer.text() };
  };

  async function start(url: string, waitTime: number, hasCatchAll = false): Promise<INestApplication> {
    const { controllers, providers: added } = metadataOf(FIRST_PAGES, load);
    const providers = [classOf('Sales'), ...added];
    const Stock = classOf('Stock');
    const jobs = sqlLock({ url: postgres.url, resources: ['job'] });
    const imports = [
      TypeOrmModule.forRoot({ type: 'postgres', url, autoLoadEntities: true, synchronize: true }),
      TypeOrmModule.forFeature([Stock]),
      LockModule.forRoot({
        strategy:
          strategy === 'redisLock'
            ? redisLock({ url: redis.url })
            : typeormLock({ resources: { stock: Stock } }),
        strategies: { jobs },
        transactions: typeormTransactions(),
        defaults: { transaction: true, waitTime },
      }),
      classOf('JobsModule'),
    ];
    const app = (
      await Test.createTestingModule({ imports, controllers, providers }).compile()
    ).createNestApplication();
    if (hasCatchAll) app.useGlobalFilters(new EnvelopeFilter());
    await app.listen(0, '127.0.0.1');
    return app;
  }

  beforeAll(async () => {
    [redis, postgres] = [await startRedis(), await sharedPostgres()];
    badDay = await BadDay.open(postgres.url);
    apps = [await start(badDay.url, 0), await start(postgres.url, 60_000), await start(postgres.url, 60_000)];
    for (const sql of tablesOf(FIRST_PAGES)) await query(sql);
  });
  beforeEach(async () => {
    await query('DELETE FROM sale; DELETE FROM stock; INSERT INTO stock VALUES (1, 20), (2, 0)');
    await untilFree();
  });
  afterEach(() => jest.restoreAllMocks());
  afterAll(async () => {
    await Promise.all(apps.map((app) => app.close()));
    await badDay.close();
    await Promise.all([redis.stop(), postgres.stop()]);
  });

  it('places and refunds each order once, on two servers and without a deadlock', async () => {
    const both = (server: number, id: string) =>
      of('Orders', server)
        .place({ id, stock: 1 })
        .then(() => (Number(id) % 2 === 0 ? of('Refunds', server).refund(id) : undefined));
    await Promise.all(
      [1, 2, 1].flatMap((server) => Array.from({ length: 10 }, (_, id) => both(server, String(id)))),
    );
    expect([await left(), await query('SELECT count(*)::int FROM sale')]).toEqual([15, [{ count: 10 }]]);
  });

  it("waits for an order's id, also with another product", async () => {
    const place = () => outsideLocks(() => of('Orders').place({ id: 'a', stock: 1 }));
    await expect(apps[1].get(LockService).run('sale:a', place)).rejects.toMatchObject({ code: 'LOCK_BUSY' });
    expect(await left()).toBe(20);
  });

  it.each(FAULTS)('places an order once if it is repeated after %s', async (fault) => {
    const place = () => of('Orders').place({ id: 'a', stock: 1 });
    expect(await provoke(fault, place)).toBeInstanceOf(LockError);
    await untilFree();
    await place();
    expect(await left()).toBe(19);
  });

  it.each(FAULTS)('refunds once if that is repeated after %s', async (fault) => {
    await query("INSERT INTO sale VALUES ('a', 1)");
    const refund = () => of('Refunds').refund('a');
    expect(await provoke(fault, refund)).toBeInstanceOf(LockError);
    await untilFree();
    await refund();
    expect(await left()).toBe(21);
  });

  it('refunds nothing if the sale has changed its product after the first read', async () => {
    await query("INSERT INTO sale VALUES ('a', 1)");
    const db = apps[0].get(DataSource);
    const send = db.query.bind(db);
    jest
      .spyOn(db, 'query')
      .mockImplementationOnce((sql, values) =>
        send(sql, values).finally(() => query('UPDATE sale SET stock = 2')),
      );
    await expect(of('Refunds').refund('a')).rejects.toMatchObject({ status: 409 });
    expect([await left(), await query('SELECT refunded FROM sale')]).toEqual([20, [{ refunded: false }]]);
  });

  it.each(FAULTS)('sends no receipt after %s, and one for the next sale', async (fault) => {
    const log = jest.spyOn(Logger, 'log').mockReturnValue();
    await provoke(fault, () => of('Receipts').sell(1));
    await untilFree();
    expect(log).not.toHaveBeenCalled();
    await of('Receipts').sell(1);
    await eventually('the mail is sent', () => log.mock.calls.length === 1);
  });

  it.each(FAULTS)("answers %s with the library's status, and without its key", async (fault) => {
    const answer = await provoke(fault, () => post(0, 1));
    expect(answer).toEqual({
      status: fault === 'a busy lock' ? 423 : 409,
      body: expect.not.stringContaining('stock') as string,
    });
  });

  it("keeps the method's own refusal, and hides any other error", async () => {
    expect(await post(1, 2)).toMatchObject({
      status: 409,
      body: expect.stringContaining('Sold out') as string,
    });
    jest.spyOn(of('Sales', 1), 'sell').mockRejectedValue(new Error('a secret'));
    expect(await post(1, 1)).toEqual({ status: 500, body: expect.not.stringContaining('secret') as string });
  });

  it('answers a busy lock with 423 beside a catch-all filter', async () => {
    apps.push(await start(postgres.url, 0, true));
    expect(await provoke('a busy lock', () => post(3, 1))).toEqual({
      status: 423,
      body: '{"code":423,"data":null}',
    });
  });

  it('deadlocks over rows that two keys update crosswise, but not with the keys of those rows', async () => {
    const cross = (keysOf: (from: number, to: number) => string[], isReady: () => boolean = () => true) =>
      Promise.all(
        [1, 2].map((from) => {
          const [db, to] = [apps[from].get(DataSource), 3 - from];
          const pay = async () => {
            await db.query('UPDATE stock SET quantity = quantity - 1 WHERE id = $1', [from]);
            begun += 1;
            await eventually('the other call has its first row', isReady);
            await db.query('UPDATE stock SET quantity = quantity + 1 WHERE id = $1', [to]);
          };
          return apps[from]
            .get(LockService)
            .run(keysOf(from, to), pay)
            .then(() => 'paid', String);
        }),
      );
    let begun = 0;
    expect(
      await cross(
        (from) => [`order:${from}`],
        () => begun === 2,
      ),
    ).toEqual(expect.arrayContaining(['paid', expect.stringContaining('deadlock')]));
    expect(await cross((from, to) => [`order:${from}`, `user:${from}`, `user:${to}`])).toEqual([
      'paid',
      'paid',
    ]);
  });

  it('gives all rows of a call the same now()', async () => {
    const now = () => apps[1].get(DataSource).query<unknown>('SELECT now()::text, pg_sleep(0.01)');
    const [first, second] = await apps[1]
      .get(LockService)
      .run('purse:1', async () => [await now(), await now()]);
    expect(second).toEqual(first);
  });

  it('skips the report while another server has its job', async () => {
    const log = jest.spyOn(Logger, 'log').mockReturnValue();
    await apps[1].get(LockService).run('job:report', () => outsideLocks(() => of('Jobs').report()));
    expect(log).not.toHaveBeenCalled();
    await of('Jobs', 1).report();
    expect(log).toHaveBeenCalledTimes(1);
  });

  // Once is enough, because it takes the page's 30 seconds.
  if (strategy === 'redisLock') return;

  it('downloads a feed, and gives up one that hangs', async () => {
    const feed = createServer(({ url }, response) =>
      url === '/hangs' ? undefined : response.writeHead(Number(url?.slice(1))).end('news'),
    );
    await once(feed.listen(0, '127.0.0.1'), 'listening');
    const download = (path: string) =>
      of('Feeds').download(`http://127.0.0.1:${(feed.address() as AddressInfo).port}/${path}`);
    try {
      expect(await download('200')).toBe('news');
      await expect(download('502')).rejects.toThrow('The feed answered 502.');
      await expect(download('hangs')).rejects.toMatchObject({ code: 'LOCK_LOST' });
    } finally {
      feed.close().closeAllConnections();
    }
  });
});

it("undoes the sale of an order that fails, also with the README's setup for both kinds of lock", async () => {
  const postgres = await sharedPostgres();
  const locks = { strategy: sqlLock({ dataSource: 'default' }), transactions: typeormTransactions() };
  const defaults = { transaction: false, waitTime: 60_000 };
  const page = 'docs/lock-a-write.md';
  const app = await Test.createTestingModule(
    addedToReadme(page, load, postgres.url, { ...locks, defaults }),
  ).compile();
  try {
    await app.init();
    const db = app.get(DataSource);
    await db.query(`${tablesOf(page).join('')} INSERT INTO stock VALUES (1, 20)`);
    const place = (id: string) => app.get(classOf('Orders')).place({ id, stock: 1 });
    await expect(place('x'.repeat(101))).rejects.toThrow('too long');
    await place('a');
    expect(await db.query('SELECT quantity FROM stock')).toEqual([{ quantity: 19 }]);
  } finally {
    await app.close();
    await postgres.stop();
  }
});
