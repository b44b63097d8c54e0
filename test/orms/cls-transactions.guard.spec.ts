import { AsyncResource } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import { Inject, Injectable, Logger, Module } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { ClsPluginTransactional, Transactional, TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterPrisma } from '@nestjs-cls/transactional-adapter-prisma';
import { TransactionalAdapterTypeOrm } from '@nestjs-cls/transactional-adapter-typeorm';
import { ClsModule } from 'nestjs-cls';
import { DistributedLock, LockModule, LockService, type LockTransactions } from 'nestjs-distributed-lock';
import { clsTransactions, type ClsTransactionsOptions } from 'nestjs-distributed-lock/cls';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sql as drizzleSql } from 'drizzle-orm';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import type { Knex } from 'knex';
import type { Kysely } from 'kysely';
import type { EntityManager } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { DATA_LAYERS, type DataLayer } from '../support/cls/data-layers';
import { eventually } from '../support/eventually';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { databasesWith, LockBench, outcome } from '../support/typeorm/lock-bench';
import { notRun } from '../support/not-run';

/** Other files lock the same keys in the shared Redis. */
const prefix = `test-${randomUUID()}`;

@Injectable()
class Shop {
  constructor(
    private readonly txHost: TransactionHost,
    @Inject('LAYER') private readonly layer: DataLayer,
  ) {}

  @DistributedLock('stock:1', { transaction: true, waitTime: 120_000 })
  async count(): Promise<void> {
    await this.layer.count(this.txHost.tx);
  }

  @DistributedLock('stock:1', { transaction: true })
  async countOutside(): Promise<void> {
    await this.layer.count(this.layer.client);
  }

  @DistributedLock('stock:1', { transaction: true })
  @Transactional<TransactionalAdapterPrisma>({ timeout: 120_000 })
  async timeoutBelow(): Promise<void> {
    await this.countLate(600);
  }

  @Transactional<TransactionalAdapterPrisma>({ timeout: 120_000 })
  @DistributedLock('stock:1', { transaction: true })
  async timeoutAbove(): Promise<void> {
    await this.countLate(600);
  }

  @DistributedLock('stock:1', { transaction: true })
  async countLate(milliseconds: number): Promise<void> {
    await new Promise((resolve) => setTimeout(resolve, milliseconds));
    await this.layer.count(this.txHost.tx);
  }
}

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describe.each(databasesWith('MySQL'))('clsTransactions on $database', ({ start, database }) => {
  let bench: LockBench;
  let layer: DataLayer;
  let app: TestingModule;

  const sql = <T>(text: string): Promise<T> =>
    bench.dataSource.query(database === 'PostgreSQL' ? text : text.replaceAll('"', '`'));
  const quantity = async (): Promise<number | undefined> =>
    (await sql<{ quantity: number }[]>('SELECT quantity FROM "Stock"'))[0]?.quantity;

  beforeAll(async () => {
    bench = await LockBench.open(start);
    await sql('CREATE TABLE "Stock" (id integer PRIMARY KEY, quantity integer NOT NULL)');
    await sql('INSERT INTO "Stock" VALUES (1, 0)');
  });
  beforeEach(() => sql('UPDATE "Stock" SET quantity = 0'));
  afterAll(() => bench.close());

  describe.each(Object.entries(DATA_LAYERS))('with %s', (name, open) => {
    // An application per test: closing it ends the calls that a failed test has left.
    beforeEach(async () => {
      layer = open(bench.server.url);
      app = await startApplication(layer);
    });
    afterEach(async () => {
      await app.close();
      await layer.close();
    });

    const afterCount = (work: (tx: never) => unknown): Promise<unknown> =>
      app.get(LockService).run(
        'stock:1',
        async () => {
          await layer.count(txOf(app));
          await work(txOf(app) as never);
        },
        { transaction: true },
      );

    if (name === 'Kysely') {
      it('refuses startTransaction(), which would commit for the lock', async () => {
        const commit = async (tx: Kysely<object>) =>
          (await tx.startTransaction().execute()).commit().execute();
        await expect(afterCount(commit)).rejects.toThrow('was not sent');
        expect(await quantity()).toBe(0);
      });
    } else {
      it('undoes only the savepoint of a callback that returns its failing query', async () => {
        const insertTwice = {
          Prisma: (tx: PrismaClient) =>
            tx.$transaction((inner) => inner.stock.create({ data: { id: 1, quantity: 0 } })),
          Drizzle: (tx: NodePgDatabase) =>
            tx.transaction((inner) => inner.execute(drizzleSql`SELECT no_such_column`)),
          Knex: (tx: Knex) => tx.transaction((inner) => inner('Stock').insert({ id: 1, quantity: 0 })),
        }[name];
        await afterCount((tx) => expect(insertTwice?.(tx)).rejects.toThrow());
        expect(await quantity()).toBe(1);
      });
    }

    if (name === 'Knex') {
      it.each([
        ['commit', 12],
        ['rollback', 2],
      ] as const)('ends a savepoint that was begun by hand with %s()', async (end, expected) => {
        await afterCount(async (tx: Knex) => {
          const inner = await tx.transaction();
          await inner('Stock').increment('quantity', 10);
          await inner[end]();
          await layer.count(tx);
        });
        expect(await quantity()).toBe(expected);
      });

      it.each(['by hand', 'with a callback'])(
        'fails if rollback() of a savepoint %s undoes a write beside it',
        async (kind) => {
          const beside = async (tx: Knex): Promise<void> => {
            const begun = gate();
            const write = begun.passed.then(() => tx('Stock').increment('quantity', 10));
            const undo = async (inner: Knex.Transaction): Promise<void> => {
              begun.open();
              await write;
              await inner.rollback();
            };
            await (kind === 'by hand' ? tx.transaction().then(undo) : tx.transaction(undo));
          };
          await expect(afterCount(beside)).rejects.toThrow('code that ran beside it');
          expect(await quantity()).toBe(0);
        },
      );

      it('leaves a savepoint by hand to Knex in a transaction without a lock', async () => {
        await app.get(TransactionHost).withTransaction(async () => {
          await layer.count(txOf(app));
          const inner = await (txOf(app) as Knex).transaction();
          await layer.count(txOf(app));
          await inner.rollback();
        });
        expect(await quantity()).toBe(1);
      });

      it.each([
        ['commit()', (tx: Knex.Transaction) => tx.commit()],
        ['rollback()', (tx: Knex.Transaction) => tx.rollback()],
        ['rollback() without await', (tx: Knex.Transaction) => void tx.rollback()],
      ])('fails and stores nothing if the method calls %s', async (_call, end) => {
        await expect(afterCount(end)).rejects.toThrow('was not sent');
        await app.get(Shop).count();
        expect(await quantity()).toBe(1);
      });
    }

    if (name === 'Prisma') {
      const add = ({ stock }: PrismaClient, id: number) =>
        stock.update({ where: { id }, data: { quantity: { increment: 10 } } });

      it.each(['addTen', 'addThroughParent'])(
        'keeps the write of the extension %s beside a failing savepoint',
        async (method) => {
          await app.close();
          const client = (layer.client as PrismaClient).$extends({
            model: {
              stock: {
                async addTen(this: PrismaClient['stock']) {
                  await add({ stock: this } as PrismaClient, 1);
                },
                addThroughParent(this: { $parent: PrismaClient }) {
                  return add(this.$parent, 1);
                },
              },
            },
          });
          app = await startApplication({ ...layer, client });
          const call = afterCount(async (tx: PrismaClient) => {
            const begun = gate();
            const write = begun.passed.then(() =>
              (tx.stock as never as Record<string, () => Promise<unknown>>)[method](),
            );
            const fail = async (): Promise<void> => {
              begun.open();
              await Promise.race([write, new Promise((resolve) => setTimeout(resolve, 200))]);
              throw new Error('no');
            };
            await Promise.all([outcome(tx.$transaction(fail)), write]);
          });
          // On a busy machine the write may enter the idle savepoint, which fails the call.
          expect(['fine 11', 'LOCK_CONFIGURATION 0']).toContain(`${await outcome(call)} ${await quantity()}`);
        },
      );

      it('undoes a whole list of $transaction if one operation fails', async () => {
        await afterCount((tx: PrismaClient) =>
          expect(tx.$transaction([add(tx, 1), add(tx, 404)])).rejects.toMatchObject({ code: 'P2025' }),
        );
        expect(await quantity()).toBe(1);
      });

      it('runs each operation of a list once, also if it is awaited again', async () => {
        await afterCount(async (tx: PrismaClient) => {
          const list = [add(tx, 1), add(tx, 1)];
          expect(await tx.$transaction(list)).toMatchObject([{ quantity: 11 }, { quantity: 21 }]);
          await Promise.all(list);
        });
        expect(await quantity()).toBe(21);
      });

      it('undoes a whole list that begins after the commit', async () => {
        let late = (): Promise<unknown> => Promise.resolve();
        await afterCount(
          (tx: PrismaClient) =>
            (late = AsyncResource.bind(() => tx.$transaction([add(tx, 1), add(tx, 404)]))),
        );
        await expect(late()).rejects.toMatchObject({ code: 'P2025' });
        expect(await quantity()).toBe(1);
      });
    }

    it('stops the start when the lock table is missing', async () => {
      await sql('ALTER TABLE distributed_lock RENAME TO elsewhere');
      const starting = await startApplication(layer).catch((error: unknown) => error);
      await sql('ALTER TABLE elsewhere RENAME TO distributed_lock');
      expect(starting).toMatchObject({
        code: 'LOCK_CONFIGURATION',
        message: expect.stringMatching(
          /needs the table distributed_lock.*exist.*docs\/guides\/lock-table\.md/,
        ) as string,
      });
    });

    it('fails when an earlier holder keeps its transaction open, without blocking the pool', async () => {
      const impatient = await startApplication(layer, { waitTime: 1_000 });
      const begun = jest.spyOn(impatient.get(TransactionHost), 'withTransaction');
      let end: () => void = () => undefined;
      const stopped = new Promise<void>((resolve) => (end = resolve));
      let isInside = false;
      const earlier = fenced(app, 'stock:2', 1, () => {
        isInside = true;
        return stopped;
      });
      try {
        await eventually('the earlier holder is inside', () => isInside);
        expect(await outcome(fenced(impatient, 'stock:2', 2, () => layer.count(txOf(app))))).toBe(
          'LOCK_BUSY',
        );
        const later = Array.from({ length: 12 }, () =>
          fenced(impatient, 'stock:2', 2, () => layer.count(txOf(app))),
        );
        // Calls that got no connection in time are unavailable.
        for (const code of await Promise.all(later.map(outcome))) {
          expect(code).toMatch(/^LOCK_(BUSY|UNAVAILABLE)$/);
        }
        await impatient.get(Shop).count();
        expect(await quantity()).toBe(1);
      } finally {
        end();
        await earlier;
        // Transactions of calls that gave up still end. Prisma would connect again for them after it was closed.
        await Promise.allSettled(begun.mock.results.map(({ value }) => value as unknown));
        await impatient.close();
      }
    });

    it('keeps the client’s own parallel nested transactions apart', async () => {
      if (name === 'Kysely') notRun('Kysely has no nested transactions.');
      const nest = (fails: boolean) => {
        const tx = txOf(app) as Record<
          string,
          (work: (inner: unknown) => Promise<unknown>) => Promise<unknown>
        >;
        const work = (inner: unknown) =>
          layer.count(inner).then(() => fails && Promise.reject(new Error('no')));
        return outcome(Promise.resolve(tx[name === 'Prisma' ? '$transaction' : 'transaction']?.(work)));
      };
      expect(await fenced(app, 'stock:6', 1, () => Promise.all([true, false, false].map(nest)))).toEqual([
        'no',
        'fine',
        'fine',
      ]);
      expect(await quantity()).toBe(2);
    });

    it('runs the queries of a committed tx outside', async () => {
      const { tx } = (await fenced(app, 'stock:7', 1, async () => ({ tx: txOf(app) }))) as { tx: unknown };
      await layer.count(tx);
      expect(await quantity()).toBe(1);
    });
  });

  describe('with any client', () => {
    let warn: jest.SpyInstance;
    beforeEach(() => {
      warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    });
    afterEach(async () => {
      warn.mockRestore();
      await app.close();
      await layer.close();
    });

    it('refuses a method that writes on the client itself', async () => {
      app = await startApplication((layer = DATA_LAYERS.Kysely(bench.server.url)));
      await expect(app.get(Shop).countOutside()).rejects.toThrow('Send it through txHost.tx');
      expect([await quantity(), warn.mock.calls]).toEqual([0, []]);
    });

    it('warns once of a timeout below the lock', async () => {
      app = await startApplication((layer = DATA_LAYERS.Prisma(bench.server.url)));
      await app.get(Shop).timeoutBelow();
      await app.get(Shop).timeoutBelow();
      expect(warn.mock.calls).toEqual([[expect.stringContaining('above @DistributedLock()')]]);
    });

    it('obeys a timeout above the lock', async () => {
      const options = { prismaInjectionToken: 'CLIENT', defaultTxOptions: { timeout: 300 } };
      layer = {
        ...DATA_LAYERS.Prisma(bench.server.url),
        adapter: new TransactionalAdapterPrisma<PrismaClient>(options),
      };
      app = await startApplication(layer);
      await app.get(Shop).timeoutAbove();
      expect([await quantity(), warn.mock.calls]).toEqual([1, []]);
    });

    it('takes the timeout of Prisma from its adapter, and the error says how long it was', async () => {
      const prisma = DATA_LAYERS.Prisma(bench.server.url);
      const options = { prismaInjectionToken: 'CLIENT', defaultTxOptions: { timeout: 300 } };
      layer = { ...prisma, adapter: new TransactionalAdapterPrisma<PrismaClient>(options) };
      app = await startApplication(layer);
      await expect(app.get(Shop).countLate(600)).rejects.toThrow(/timeout for this transaction was 300 ms/);
      expect(await quantity()).toBe(0);
      // A busy machine can miss the 300 ms without a pause, too.
      options.defaultTxOptions.timeout = 60_000;
      await app.get(Shop).countLate(600);
      expect(await quantity()).toBe(1);
    });

    it('runs statements through another adapter as configured', async () => {
      const dataSource = await bench.openDataSource();
      const adapter = new TransactionalAdapterTypeOrm({ dataSourceToken: 'CLIENT' });
      const count = (tx: unknown): Promise<unknown> =>
        (tx as EntityManager).query(
          `UPDATE ${database === 'PostgreSQL' ? '"Stock"' : 'Stock'} SET quantity = quantity + 1`,
        );
      layer = { client: dataSource, adapter, count, close: () => Promise.resolve() };
      app = await startApplication(layer, { query: (tx: EntityManager, text) => tx.query(text) });
      await app.get(Shop).count();
      expect(await quantity()).toBe(1);
      await expect(startApplication(layer)).rejects.toThrow(/knows Prisma 6 and 7, Drizzle, Knex and Kysely/);
    });

    it('refuses a key that typeormLock() has locked before', async () => {
      layer = DATA_LAYERS.Kysely(bench.server.url);
      app = await startApplication(layer);
      await app.get(Shop).count();
      await sql("UPDATE distributed_lock SET fenced_by = 'sequence'");
      expect(await outcome(app.get(Shop).count())).toBe('LOCK_CONFIGURATION');
      expect(await quantity()).toBe(1);
      await sql('DELETE FROM distributed_lock');
    });

    if (database === 'MySQL') {
      it('refuses a Prisma that prepares every statement, and names its option', async () => {
        layer = DATA_LAYERS.Prisma(bench.server.url.replace('mysql:', 'mariadb:'));
        await expect(startApplication(layer)).rejects.toThrow('useTextProtocol: true');
      });
    }

    it('starts without the database, and works once it is up', async () => {
      layer = DATA_LAYERS.Knex(bench.server.url);
      await bench.server.kill();
      app = await startApplication(layer, { waitTime: 2_000 });
      expect(await outcome(app.get(Shop).count())).toBe('LOCK_UNAVAILABLE');
      await bench.server.restart();
      // MariaDB may have lost what was written just before it was killed.
      await sql('DELETE FROM distributed_lock');
      await sql('DELETE FROM "Stock"');
      await sql('INSERT INTO "Stock" VALUES (1, 0)');
      await app.get(Shop).count();
      expect(await quantity()).toBe(1);
    });
  });
});

function txOf(app: TestingModule): unknown {
  return app.get(TransactionHost).tx;
}

/** Runs work in a transaction with this token, as if a lock had given it. */
function fenced(
  app: TestingModule,
  key: string,
  token: number,
  work: () => Promise<unknown>,
): Promise<unknown> {
  const transactions = app.get<LockTransactions>(TRANSACTIONS);
  return transactions.run({ fences: [{ key, token }], signal: new AbortController().signal }, work);
}

const TRANSACTIONS = Symbol.for('nestjs-distributed-lock:transactions');

async function startApplication(layer: DataLayer, options?: ClsTransactionsOptions): Promise<TestingModule> {
  @Module({ providers: [{ provide: 'CLIENT', useValue: layer.client }], exports: ['CLIENT'] })
  class ClientModule {}

  const plugin = new ClsPluginTransactional({ imports: [ClientModule], adapter: layer.adapter });
  const module = await Test.createTestingModule({
    imports: [
      ClsModule.forRoot({ plugins: [plugin] }),
      LockModule.forRoot({
        strategy: redisLock({ url: redis.url, prefix }),
        transactions: clsTransactions(options),
      }),
    ],
    providers: [Shop, { provide: 'LAYER', useValue: layer }],
  }).compile();
  return module.init();
}
