/** The methods of the guides to keys, waiting, work after the commit and reservations, on two servers. */
import type { IncomingMessage } from 'node:http';
import {
  ConflictException,
  Controller,
  Get,
  Req,
  type INestApplication,
  type MiddlewareConsumer,
  type Type,
} from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { LockBusyError, LockEvents, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { fileOf, tablesOf } from './additions';
import { loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const PAGES = ['keys', 'waiting', 'after-the-commit', 'reservation'].map((name) => `docs/guides/${name}.md`);
const load = loaderOf([...PAGES, README]);

type Methods = Record<string, (...args: unknown[]) => Promise<unknown>>;
const classOf = (name: string) => load(`./${fileOf(name, PAGES)}`)[name] as Type<Methods>;

@Controller('me')
class Me {
  constructor(private readonly db: DataSource) {}

  @Get()
  find(@Req() { user }: { user: { email: string } }) {
    return this.db.query<unknown[]>('SELECT email FROM customer WHERE email = $1', [user.email]);
  }
}

class Logins {
  configure(consumer: MiddlewareConsumer) {
    const authenticate = (request: IncomingMessage, _response: unknown, next: () => void) => {
      Object.assign(request, { user: { email: request.headers['x-email'] } });
      next();
    };
    consumer.apply(authenticate, classOf('FirstLogin')).forRoutes(Me);
  }
}

describe.each(['redisLock', 'sqlLock'])('the first guides, on two servers with %s,', (strategy) => {
  let redis: SharedServer;
  let postgres: SharedServer;
  let apps: INestApplication[];

  const of = (name: string, server = 0) => apps[server % 2].get(classOf(name));
  const query = (sql: string) => apps[0].get(DataSource).query<unknown[]>(sql);
  const endOf = (call: Promise<unknown>) =>
    call.then(
      () => 'done',
      (error: Error) => error.message,
    );
  const together = (length: number, call: (index: number) => Promise<unknown>) =>
    Promise.all(Array.from({ length }, (_, index) => endOf(call(index))));
  const whileHeld = <T>(key: string, work: () => Promise<T>) =>
    apps[1]
      .get(LockService)
      .acquire(key)
      .then((lease) => work().finally(() => lease.release()));

  async function start(): Promise<INestApplication> {
    const { imports = [], providers } = addedToReadme(PAGES, load, postgres.url, {
      strategy: strategy === 'sqlLock' ? sqlLock({ url: postgres.url }) : redisLock({ url: redis.url }),
      transactions: typeormTransactions(),
    });
    const logins = { module: Logins, controllers: [Me] };
    const module = await Test.createTestingModule({ imports: [...imports, logins], providers }).compile();
    const app = module.createNestApplication();
    await app.listen(0, '127.0.0.1');
    return app;
  }

  beforeAll(async () => {
    [redis, postgres] = [await startRedis(), await sharedPostgres()];
    apps = [await start(), await start()];
    for (const sql of tablesOf(PAGES)) await query(sql);
  });
  afterAll(async () => {
    await Promise.all(apps.map((app) => app.close()));
    await Promise.all([redis.stop(), postgres.stop()]);
  });

  it('admit five members, each once', async () => {
    await together(16, (index) => of('Teams', index).invite(1, `member ${Math.floor(index / 2)}`));
    expect(
      await query('SELECT count(*)::int AS rows, count(DISTINCT email)::int AS members FROM member'),
    ).toEqual([{ rows: 5, members: 5 }]);
  });

  it('build keys from an argument, a DTO, two accounts and a date', async () => {
    const keys: string[] = [];
    apps[0].get(LockEvents).on('acquired', ({ key }) => keys.push(key));
    await of('Bank').close('7');
    await of('Bank').withdraw({ accountId: 7 });
    await of('Bank').transfer(9, 8);
    await of('Bank').writeStatement(new Date('2027-01-05T23:00Z'));
    expect(keys).toEqual(['account:7', 'account:7', 'account:8', 'account:9', 'statement:2027-01-05']);
    await expect(of('Bank').close(new Date())).rejects.toMatchObject({ code: 'LOCK_KEY' });
  });

  describe('with a cart,', () => {
    const quantities = () => query('SELECT quantity FROM stock ORDER BY id');

    beforeEach(() => query('DELETE FROM stock; INSERT INTO stock VALUES (1, 30), (2, 30), (3, 30)'));

    it('serve all carts, which come in opposite orders', async () => {
      const ends = await together(24, (index) =>
        of('Carts', index).checkOut(index % 2 ? [1, 2, 3] : [3, 2, 1]),
      );
      expect(new Set(ends)).toEqual(new Set(['done']));
      expect(await quantities()).toEqual(Array(3).fill({ quantity: 6 }));
    });

    it('take a product twice, or nothing if one is missing', async () => {
      await of('Carts').checkOut([1, 1]);
      await expect(of('Carts').checkOut([2, 4])).rejects.toMatchObject({ status: 409 });
      expect(await quantities()).toEqual([28, 30, 30].map((quantity) => ({ quantity })));
    });

    it('answer 400 to more than 100 products', async () => {
      const ids = Array.from({ length: 101 }, (_, id) => id);
      await expect(of('Carts').checkOut(ids)).rejects.toMatchObject({ status: 400 });
    });

    it.each([[[]], [['01']], [[null]], [undefined], ['12']])('answer 400 to %j', async (ids) => {
      await expect(of('Carts').checkOut(ids)).rejects.toMatchObject({ status: 400 });
    });
  });

  it('wait for, skip and refuse a busy report', async () => {
    const { updated } = await whileHeld('report:1', async () => {
      const updated = endOf(of('Reports').update(1));
      await expect(of('Reports').refresh(1)).resolves.toBeUndefined();
      await expect(of('Reports').export(1)).rejects.toThrow(LockBusyError);
      await expect(of('Reports').startExport(1)).rejects.toMatchObject({ status: 409 });
      return { updated };
    });
    expect(await updated).toBe('done');
  });

  describe('with an order,', () => {
    const status = () => query('SELECT status FROM shop_order');

    beforeEach(() => query("TRUNCATE label_outbox, shop_order; INSERT INTO shop_order VALUES (1, 'open')"));

    it('ship it once, with one label and one mail', async () => {
      const send = jest.fn();
      for (const server of [0, 1]) Object.assign(of('Shipping', server), { mailer: { send } });
      await together(6, (index) => of('Shipping', index).ship(1));
      await eventually('the mail is sent', () => send.mock.calls.length > 0);
      expect([await query('SELECT order_id FROM label_outbox'), send.mock.calls.length]).toEqual([
        [{ order_id: 1 }],
        1,
      ]);
    });

    it.each(['open', 'failed'])('debit once if it is %s', async (before) => {
      await query(`UPDATE shop_order SET status = '${before}'`);
      const debit = jest.fn();
      await together(6, (index) => of('Billing', index).pay(1, debit));
      expect([await status(), debit.mock.calls.length]).toEqual([[{ status: 'paid' }], 1]);
    });

    it('mark no order as failed that another call has paid', async () => {
      const asked = jest.fn();
      const refused = () => Promise.reject(new ConflictException());
      await together(6, (index) => endOf(of('Billing', index).pay(1, index === 2 ? asked : refused)));
      expect([await status(), asked.mock.calls.length]).toEqual([[{ status: 'paid' }], 1]);
    });
  });

  it('show each first request its one customer', async () => {
    const find = async (index: number) =>
      (
        await fetch(`${await apps[index % 2].getUrl()}/me`, { headers: { 'x-email': 'kim@example.test' } })
      ).json();
    const answers = await Promise.all(Array.from({ length: 8 }, (_, index) => find(index)));
    expect(answers).toEqual(Array(8).fill([{ email: 'kim@example.test' }]));
  });

  describe('with a seat,', () => {
    const expire = () => query("UPDATE reservation SET expires = expires - interval '10 minutes'");

    beforeEach(() => query('DELETE FROM reservation'));

    it('reserve it for one customer, also through a restart', async () => {
      const ends = await together(8, (customer) =>
        of('Seats', customer).reserve(customer % 3 ? 5 : '05', customer),
      );
      expect([...ends].sort()).toEqual([...Array<string>(7).fill('The seat is taken.'), 'done']);
      await Promise.all(apps.map((app) => app.close()));
      apps = [await start(), await start()];
      const winner = ends.indexOf('done');
      expect(await endOf(of('Seats').reserve(5, 99))).toBe('The seat is taken.');
      await of('Seats').reserve(5, winner);
      await of('Seats').confirm(5, winner);
      await expire();
      expect(await endOf(of('Seats').reserve(5, 99))).toBe('The seat is taken.');
    });

    it('confirm it under the lock of its reservation', async () => {
      await of('Seats').reserve(5, 1);
      const acquired = jest.fn();
      apps[0].get(LockEvents).on('acquired', acquired);
      await of('Seats').confirm(5, 1);
      expect(acquired.mock.calls).toMatchObject([[{ key: 'seat:5' }]]);
    });

    it('give it to the next customer after ten minutes', async () => {
      await of('Seats').reserve(5, 1);
      await expire();
      expect(await endOf(of('Seats').confirm(5, 1))).toBe('Your reservation has expired.');
      await of('Seats').reserve(5, 2);
      await expect(of('Seats').confirm(5, 1)).rejects.toMatchObject({ status: 409 });
    });
  });
});
