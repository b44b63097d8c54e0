import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { runInThisContext } from 'node:vm';
import type { INestApplication, Type } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { escapeSegment } from 'nestjs-distributed-lock';
import { lockedRow, typeormLock, type TypeormLockSettings } from 'nestjs-distributed-lock/typeorm';
import { DataSource, EntitySchema } from 'typeorm';
import { startWithOrm, times } from '../support/orms/orm-application';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { describeKeptQueries } from './kept-queries.cases';
import { compiled, loaderOf, ROOT } from './page';
import { addedToReadme, README } from './readme-module';

const PAGE = 'docs/guides/lock-a-row.md';
const load = loaderOf([PAGE, README, 'docs/test-and-ship.md']);
const { Stock } = load('./sales') as { Stock: Type<{ id: number; quantity: number }> };

describe('the guide to the row lock', () => {
  let postgres: SharedServer;
  /** Stands for the README's file, which can be loaded only once the address of the database is known. */
  const appModule = {};
  const withOwnDatabase = (code: string) => code.replace(/postgres:\/\/[^']+/, postgres.url);

  beforeAll(async () => {
    postgres = await sharedPostgres();
    const instead = { './sales': load('./sales') };
    const loadReadme = loaderOf(README, instead, (each) =>
      compiled({ ...each, code: withOwnDatabase(each.code) }),
    );
    Object.assign(appModule, loadReadme('./app.module'));
  });
  afterAll(() => postgres.stop());

  loaderOf(PAGE, { './app.module': appModule, './sales': load('./sales') })('./sales.spec');

  describe('over HTTP', () => {
    let app: INestApplication;
    const sell = async (id: string) =>
      (await fetch(`${await app.getUrl()}/sales/${id}`, { method: 'POST' })).status;

    beforeAll(async () => {
      const locks = { strategy: typeormLock({ resources: { stock: Stock } }) };
      const controllers = [load('./sales.controller')['SalesController'] as Type];
      const module = { ...addedToReadme(PAGE, load, postgres.url, locks), controllers };
      app = (await Test.createTestingModule(module).compile()).createNestApplication();
      await app.listen(0, '127.0.0.1');
    });
    afterAll(() => app.close());

    it('refuses an unknown and an invalid id', async () => {
      expect([await sell('99'), await sell('tea')]).toEqual([404, 400]);
    });

    it('keeps the sum of moves in both directions, and refuses one to the same row', async () => {
      const db = app.get(DataSource);
      await db.query('INSERT INTO stock VALUES (3, 10), (4, 10)');
      const moves = app.get(load('./moves')['Moves'] as Type<{ moveOne(...ids: unknown[]): Promise<void> }>);
      await Promise.all([3, 4, 3, 4, 3].map((from) => moves.moveOne(from, 7 - from)));
      for (const same of [3, '03'])
        await expect(moves.moveOne(3, same)).rejects.toMatchObject({ status: 400 });
      expect(await db.query('SELECT quantity FROM stock WHERE id IN (3, 4) ORDER BY id')).toEqual([
        { quantity: 9 },
        { quantity: 11 },
      ]);
    });

    it('loses no delivery that takes no key', async () => {
      const db = app.get(DataSource);
      await db.query('INSERT INTO stock VALUES (2, 20)');
      const state = { isSelling: true, delivered: 0 };
      const deliveries = (async () => {
        for (; state.isSelling; state.delivered += 1)
          await db.query('UPDATE stock SET quantity = quantity + 1 WHERE id = 2');
      })();
      try {
        for (let sale = 0; sale < 20; sale += 1) expect(await sell('2')).toBe(201);
      } finally {
        state.isSelling = false;
        await deliveries;
      }
      expect(await db.query('SELECT quantity FROM stock WHERE id = 2')).toEqual([
        { quantity: state.delivered },
      ]);
    });
  });
});

const id = { type: 'int', primary: true } as const;
const Coupon = new EntitySchema({ name: 'coupon', columns: { id, code: { type: 'varchar', unique: true } } });
const Account = new EntitySchema({
  name: 'account',
  columns: { userId: id, currency: { type: 'varchar', primary: true } },
});
const Bill = new EntitySchema({ name: 'bill', columns: { id, tenantId: { type: 'int' } } });
const Booking = new EntitySchema({
  name: 'booking',
  columns: { id: { ...id, generated: true }, roomId: { type: 'int' } },
});
const ENTITIES = { Stock, Account, Coupon, Bill, Booking };

/** The rows of the page's table: an entry of `resources`, and its key. */
const SHAPES = [...readFileSync(join(ROOT, PAGE), 'utf8').matchAll(/^\|[^|]+\| `(.+?)` +\| `(.+?)` +\|$/gm)];
const resources = (
  runInThisContext(
    `({ ${Object.keys(ENTITIES).join()} }) => ({ ${SHAPES.map(([, entry]) => entry).join()} })`,
  ) as (entities: object) => TypeormLockSettings['resources']
)(ENTITIES);

describeOnDatabases('the shapes in the guide to the row lock', (bench, isPostgres) => {
  const closing: (() => Promise<void>)[] = [];
  afterEach(() => Promise.all(closing.splice(0).map((close) => close())));

  async function startServer() {
    const db = await bench.openDataSource({ more: { entities: Object.values(ENTITIES), synchronize: true } });
    const { module, locks } = await startWithOrm(
      { strategy: typeormLock({ resources }) },
      { providers: [{ provide: DataSource, useValue: db }] },
    );
    closing.push(() => module.close());
    return { manager: db.manager, locks };
  }

  it.each([
    ['stock', Stock, { id: 1, quantity: 5 }, { id: 2 }],
    ['coupon', Coupon, { id: 1, code: 'a:10%' }, { code: 'other' }],
    ['account', Account, { userId: 1, currency: 'EUR' }, { currency: 'USD' }],
    ['bill', Bill, { id: 1, tenantId: 7 }, { tenantId: 8 }],
  ])("lock a %s by the table's key, and no other", async (name, entity, row, other) => {
    const { manager, locks } = await startServer();
    await manager.insert<object>(entity, { ...row });
    const template = String(SHAPES.find(([, entry]) => entry.startsWith(name))?.[2]);
    const lock = (values: Record<string, unknown>) =>
      locks.run(
        template.replace(/<(\w+)>/g, (_all, column: string) => escapeSegment(String(values[column]))),
        () => lockedRow<object>(entity),
      );
    expect(await lock(row)).toMatchObject(row);
    expect(await outcome(lock({ ...row, ...other }))).toBe('LOCK_TARGET_NOT_FOUND');
  });

  it('book an empty range once, under a key without a row', async () => {
    const servers = [await startServer(), await startServer()];
    const book = ({ manager, locks }: (typeof servers)[number]) =>
      locks.run('bookings:1', async () => {
        const taken = await manager.find(Booking, {
          where: { roomId: 1 },
          lock: { mode: 'pessimistic_write' },
        });
        if (taken.length === 0) await manager.insert(Booking, { roomId: 1 });
      });
    await Promise.all(servers.map((server) => times(6, () => book(server))));
    expect(await servers[0].manager.count(Booking)).toBe(1);
  });

  describeKeptQueries(bench, isPostgres);
});
