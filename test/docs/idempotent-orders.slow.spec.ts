import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import type { INestApplication, ModuleMetadata, Type } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { compiled, loaderOf, ROOT } from './page';
import { addedToReadme, README } from './readme-module';

const PAGE = 'docs/guides/repeated-requests.md';
const BUYERS = 20;
const ITEMS = 5;

describe('the idempotent order endpoint', () => {
  let redis: SharedServer;
  let postgres: SharedServer;
  let apps: readonly INestApplication[] = [];

  beforeAll(async () => {
    [redis, postgres] = await Promise.all([startRedis(), sharedPostgres()]);
    const load = loaderOf([PAGE, README]);
    const locks = { strategy: redisLock({ url: redis.url }), transactions: typeormTransactions() };
    const start = () => serverOf(addedToReadme(PAGE, load, postgres.url, locks));
    // One after the other, because both synchronize the tables.
    apps = [await start(), await start()];
    await apps[0].get(DataSource).query(`INSERT INTO stock SELECT generate_series(1, 5), ${ITEMS}`);
  }, 120_000);
  afterAll(async () => {
    await Promise.all(apps.map((app) => app.close()));
    await Promise.all([redis.stop(), postgres.stop()]);
  });

  it('makes one purchase of an order that both servers get repeatedly', async () => {
    const answers = await Promise.all(
      Array.from({ length: BUYERS }, (_, number) => post(number, 'same order', { stockId: 1, quantity: 2 })),
    );
    expect(new Set(answers.map(({ status, id }) => `${status} ${id}`)).size).toBe(1);
    expect(answers[0]).toMatchObject({ status: 201, requestId: 'same order', quantity: 2 });
    expect(await left(1)).toBe(ITEMS - 2);
  });

  it('sells no more than there is when the orders differ', async () => {
    const answers = await Promise.all(
      Array.from({ length: BUYERS }, (_, number) =>
        post(number, `order ${number}`, { stockId: 2, quantity: 1 }),
      ),
    );
    expect(answers.filter(({ status }) => status === 201)).toHaveLength(ITEMS);
    expect(answers.filter(({ status }) => status === 409)).toHaveLength(BUYERS - ITEMS);
    expect(await left(2)).toBe(0);
  });

  it('refuses another order with the same key, later or at the same time', async () => {
    expect(await post(0, 'first', { stockId: 3, quantity: 1 })).toMatchObject({ status: 201 });
    expect(await post(1, 'first', { stockId: 3, quantity: 2 })).toMatchObject({ status: 422 });
    expect(await left(3)).toBe(ITEMS - 1);

    const statuses = await Promise.all([
      post(0, 'two at once', { stockId: 4, quantity: 1 }),
      post(1, 'two at once', { stockId: 5, quantity: 1 }),
    ]);
    const refused = statuses.filter(({ status }) => status !== 201);
    expect(refused).toHaveLength(1);
    expect([409, 422]).toContain(refused[0]?.status);
    expect((await left(4)) + (await left(5))).toBe(2 * ITEMS - 1);
  });

  it('rejects an order without an idempotency key', async () => {
    expect(await post(0, '', { stockId: 1, quantity: 1 })).toMatchObject({ status: 400 });
  });

  it('refuses an unknown article with a status that ends the retries', async () => {
    expect(await post(0, 'unknown', { stockId: 99, quantity: 1 })).toMatchObject({ status: 404 });
  });

  it('makes one purchase with the advised key for orders without shared data', async () => {
    const [, key] = /as the lock's key: `(.+?)`/.exec(readFileSync(join(ROOT, PAGE), 'utf8')) ?? [];
    const { app, purchases } = await changedShop(postgres, (code) =>
      code.replace("'stock:<order.stockId>'", key),
    );
    try {
      await app.get(DataSource).query(`INSERT INTO stock VALUES (6, ${ITEMS})`);
      await Promise.all(
        [1, 2, 3].map(() => purchases.buy({ requestId: 'own key', stockId: 6, quantity: 1 })),
      );
      expect(await left(6)).toBe(ITEMS - 1);
    } finally {
      await app.close();
    }
  });

  it('gives two customers with one key an order each, after the advised change', async () => {
    const [advice = ''] = /several customers.*/.exec(readFileSync(join(ROOT, PAGE), 'utf8')) ?? [];
    const changed = (code: string): string =>
      code
        .replace(', unique: true', '')
        .replace('requestId!: string;', "$& @Column('integer') customerId!: number;")
        .replace(/(\w+)\(\{ requestId/g, (call, name: string) =>
          advice.includes(`\`${name}\``) ? `${call}, customerId: order.customerId` : call,
        );
    const own = await sharedPostgres();
    const { app, purchases } = await changedShop(own, changed);
    try {
      await app
        .get(DataSource)
        .query(
          'INSERT INTO stock VALUES (1, 9); CREATE UNIQUE INDEX ON purchase ("customerId", "requestId")',
        );
      for (const customerId of [1, 2, 1]) {
        const order = { customerId, requestId: 'first', stockId: 1, quantity: 1 };
        expect(await purchases.buy(order)).toMatchObject({ id: customerId, customerId });
      }
    } finally {
      await app.close().finally(() => own.stop());
    }
  });

  /** The page's application, after a reader has changed its code. */
  async function changedShop(database: SharedServer, changed: (code: string) => string) {
    const load = loaderOf([PAGE, README], {}, (each) => compiled({ ...each, code: changed(each.code) }));
    const locks = { strategy: redisLock({ url: redis.url }), transactions: typeormTransactions() };
    const app = await serverOf(addedToReadme(PAGE, load, database.url, locks));
    const purchases = app.get(
      load('./purchases.service')['PurchasesService'] as Type<{ buy(order: object): Promise<object> }>,
    );
    return { app, purchases };
  }

  async function post(
    server: number,
    requestId: string,
    body: object,
  ): Promise<{ readonly status: number; readonly id?: number; readonly [field: string]: unknown }> {
    const url = await apps[server % apps.length]?.getUrl();
    const response = await fetch(`${url}/purchases`, {
      method: 'POST',
      headers: { 'content-type': 'application/json', 'idempotency-key': requestId },
      body: JSON.stringify(body),
    });
    return { ...((await response.json()) as object), status: response.status };
  }

  async function left(id: number): Promise<number> {
    const [{ quantity }] = await apps[0]
      .get(DataSource)
      .query<{ quantity: number }[]>('SELECT quantity FROM stock WHERE id = $1', [id]);
    return quantity;
  }
});

async function serverOf(module: ModuleMetadata): Promise<INestApplication> {
  const app = (await Test.createTestingModule(module).compile()).createNestApplication();
  await app.listen(0, '127.0.0.1');
  return app;
}
