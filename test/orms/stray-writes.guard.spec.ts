/** A transactional call writes once in its transaction, and once beside it. */
import { MikroORM, RequestContext } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import type { TestingModule } from '@nestjs/testing';
import { TransactionHost } from '@nestjs-cls/transactional';
import type { Knex } from 'knex';
import type { Kysely } from 'kysely';
import { LockService, outsideLocks, type LockRequest } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { FencedMemory } from '../../libs/lock/src/testing/layer-contract/layer-bench';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS, type DataLayer } from '../support/cls/data-layers';
import { CLIENT_NAMES, OWN } from '../support/cls/own-transactions';
import { createStock, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions, StockSchema } from '../support/orms/orms';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { describeWithTwin } from '../support/typeorm/lock-bench';

const REFUSED = 'A write was refused, because it would run outside the transaction';

describeWithTwin('MariaDB', 'a write beside the transaction of a call', (bench) => {
  const table = () => bench.dataSource.driver.escape('Stock');
  const insert = (id: number) => `INSERT INTO ${table()} VALUES (${id}, 0)`;
  const ids = async () =>
    (
      await bench.dataSource.query<{ id: number }[]>(`SELECT id FROM ${table()} WHERE id > 1 ORDER BY id`)
    ).map(({ id }) => id);
  const declined = () => Promise.reject(new Error('declined'));

  beforeEach(() => createStock(bench));

  describe.each(CLIENT_NAMES)('with nestjs-cls and %s', (name) => {
    let layer: DataLayer;
    let app: TestingModule;
    let host: TransactionHost;
    let beforeAcquire: ((request: LockRequest) => unknown) | undefined;
    const add = (on: unknown, id: number) => OWN[name].raw(on as never, insert(id));
    const call = (work: () => unknown, key = 'stock') =>
      app.get(LockService).run(key, async () => (key === 'stock' && (await add(host.tx, 2)), await work()), {
        transaction: true,
      });

    beforeEach(async () => {
      class Strategy extends FencedMemory {
        override async acquire(request: LockRequest) {
          await beforeAcquire?.(request);
          return super.acquire(request);
        }
      }
      beforeAcquire = undefined;
      layer = DATA_LAYERS[name](bench.server.url);
      app = await compileWithHost(layer, { strategy: () => new Strategy(), transactions: clsTransactions() });
      host = (await app.init()).get(TransactionHost);
    });
    afterEach(() => app.close().then(() => layer.close()));

    const copies = {
      Prisma: (client: PrismaClient) => client.$extends({}),
      Drizzle: (client: unknown) => client,
      Knex: (client: Knex) => client.withUserParams({}),
      Kysely: (client: Kysely<object>) => client.withoutPlugins(),
    };

    it.each<[string, () => PromiseLike<unknown>]>([
      ['the client itself', () => add(layer.client, 3)],
      ['a copy of it', () => add(copies[name](layer.client as never), 3)],
      [
        'its own transaction',
        () => OWN[name].transaction(layer.client as never, async (tx) => await add(tx, 3)),
      ],
      ['a listener that swallows the error', () => add(layer.client, 3).then(undefined, () => undefined)],
    ])('fails the call if it comes from %s', async (_, write) => {
      await expect(call(write)).rejects.toThrow(REFUSED);
      expect(await ids()).toEqual([]);
    });

    it.each<[string, () => PromiseLike<unknown>]>([
      ['outsideLocks() with a lazy query', () => outsideLocks(() => add(host.tx, 3))],
      ['withoutTransaction()', () => host.withoutTransaction(async () => await add(host.tx, 3))],
      [
        'REQUIRES_NEW',
        () => host.withTransaction('REQUIRES_NEW' as never, async () => await add(host.tx, 3)),
      ],
      [
        'a second client',
        async () => {
          const second = DATA_LAYERS[name](bench.server.url);
          await add(second.client, 3);
          await second.close();
        },
      ],
      [
        "the application's own store of locks",
        () => {
          beforeAcquire = () => add(layer.client, 3);
          return call(() => undefined, 'inner');
        },
      ],
    ])('outlives the rollback if it comes from %s', async (_, write) => {
      await expect(call(() => write().then(declined))).rejects.toThrow('declined');
      expect(await ids()).toEqual([3]);
    });

    it('lets the client read, and write under a plain lock and after the call', async () => {
      const reads = ['SELECT lower(version())', 'WITH a AS (SELECT lower(version()) AS v) SELECT * FROM a'];
      await call(() => Promise.all(reads.map((sql) => OWN[name].raw(layer.client as never, sql))));
      await app.get(LockService).run('plain', async () => await add(layer.client, 3));
      await add(layer.client, 4);
      expect(await ids()).toEqual([2, 3, 4]);
    });
  });

  describe('with MikroORM', () => {
    let orm: MikroORM;
    let em: EntityManager;
    let app: OrmApplication;
    const call = (work: () => Promise<unknown>) =>
      RequestContext.create(em, () =>
        app.locks.run('stock', () => em.execute(insert(2)).then(work).then(declined), { transaction: true }),
      );

    beforeEach(async () => {
      orm = await MikroORM.init(mikroOrmOptions(bench.server.url));
      em = orm.em as EntityManager;
      app = await startWithOrm(
        { transactions: mikroOrmTransactions() },
        { providers: [{ provide: MikroORM, useValue: orm }] },
      );
    });
    afterEach(() => app.module.close().then(() => orm.close()));

    it.each<[string, () => Promise<unknown>]>([
      ['a fork', () => em.fork().insert(StockSchema, { id: 3, quantity: 0 })],
      ['the connection', () => em.getConnection().execute(insert(3))],
    ])('fails the call if it comes from %s', async (_, write) => {
      await expect(call(write)).rejects.toMatchObject({ code: 'LOCK_CONFIGURATION' });
      expect(await ids()).toEqual([]);
    });

    it('outlives the rollback in outsideLocks(), beside a fork that reads', async () => {
      const write = () => outsideLocks(() => em.insert(StockSchema, { id: 3, quantity: 0 }));
      await expect(call(() => em.fork().find(StockSchema, {}).then(write))).rejects.toThrow('declined');
      expect(await ids()).toEqual([3]);
    });
  });
});
