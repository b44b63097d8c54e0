import type { INestApplication } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { DataSource } from 'typeorm';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { metadataOf } from './additions';
import { loaderOf } from './page';

const PAGE = 'docs/lock-a-row.md';
const load = loaderOf(PAGE);

describe('the guide to the row lock', () => {
  const environment = { ...process.env };
  let postgres: SharedServer;

  beforeAll(async () => {
    postgres = await sharedPostgres();
    process.env.DATABASE_URL = postgres.url;
  });
  afterAll(async () => {
    process.env = environment;
    await postgres.stop();
  });

  load('./products.spec');

  describe('over HTTP', () => {
    let app: INestApplication;
    const sell = async (id: string) =>
      (await fetch(`${await app.getUrl()}/products/${id}`, { method: 'POST' })).status;

    beforeAll(async () => {
      app = (await Test.createTestingModule(metadataOf(PAGE, load)).compile()).createNestApplication();
      await app.listen(0, '127.0.0.1');
    });
    afterAll(() => app.close());

    it('refuses an unknown and an invalid id', async () => {
      expect([await sell('99'), await sell('tea')]).toEqual([404, 400]);
    });

    it('loses no delivery that takes no key', async () => {
      const db = app.get(DataSource);
      await db.query('INSERT INTO product VALUES (2, 20)');
      const state = { isSelling: true, delivered: 0 };
      const deliveries = (async () => {
        for (; state.isSelling; state.delivered += 1)
          await db.query('UPDATE product SET quantity = quantity + 1 WHERE id = 2');
      })();
      try {
        for (let sale = 0; sale < 20; sale += 1) expect(await sell('2')).toBe(201);
      } finally {
        state.isSelling = false;
        await deliveries;
      }
      expect(await db.query('SELECT quantity FROM product WHERE id = 2')).toEqual([
        { quantity: state.delivered },
      ]);
    });
  });
});
