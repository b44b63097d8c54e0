/** A lock inside the application's own transaction, with `forRoot({ strategy })` alone. */
import { AsyncLocalStorage } from 'node:async_hooks';
import type { EventEmitter } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable, type Provider } from '@nestjs/common';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { Test } from '@nestjs/testing';
import type { Knex } from 'knex';
import type { Kysely } from 'kysely';
import { afterCommit, DistributedLock, outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { LockTestingModule } from 'nestjs-distributed-lock/testing';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { Sequelize, type Transaction } from 'sequelize';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { CLIENT_NAMES, OWN, type Isolation } from '../support/cls/own-transactions';
import {
  createStock,
  quantityOf,
  startWithOrm,
  times,
  type OrmApplication,
} from '../support/orms/orm-application';
import { openSequelize } from '../support/orms/orms';
import { openPrisma8 } from '../support/prisma/prisma-8';
import { StatementProxy } from '../support/statement-proxy';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';

@Injectable()
class Shop {
  @DistributedLock('stock:1')
  async sell(work: () => unknown, _given?: unknown): Promise<unknown> {
    return await work();
  }

  @DistributedLock('stock:01')
  async sellPadded(_given: unknown): Promise<void> {}

  @OnEvent('sold')
  @DistributedLock('stock:1')
  async onSold({ work }: { work: () => unknown; tx?: unknown }): Promise<unknown> {
    return await work();
  }
}

interface Manual {
  readonly tx: unknown;
  end(how: 'commit' | 'rollback'): PromiseLike<unknown>;
}

interface Client {
  readonly client: unknown;
  own<T>(work: (tx: unknown) => Promise<T>, isolation?: Isolation): PromiseLike<T>;
  /** Reads the quantity, and writes one more. */
  count(tx: unknown): Promise<unknown>;
  raw(on: unknown, sql: string): PromiseLike<unknown>;
  /** Runs work in a savepoint. Kysely has those only in a manual transaction. */
  nest?(tx: unknown, work: (inner: unknown) => Promise<unknown>): PromiseLike<unknown>;
  manual?(): Promise<Manual>;
  close(): Promise<unknown>;
}

const NAMES = [...CLIENT_NAMES, 'Sequelize', 'Prisma 8'] as const;
const READ_COMMITTED = 'read committed';

function open(name: (typeof NAMES)[number], url: string): Client {
  if (name === 'Sequelize') return sequelizeOn(url);
  if (name === 'Prisma 8') return prisma8On(url);
  const layer = DATA_LAYERS[name](url);
  const manuals = {
    async Knex() {
      const tx = await (layer.client as Knex).transaction({ isolationLevel: READ_COMMITTED });
      return { tx, end: (how: 'commit' | 'rollback') => tx[how]() };
    },
    async Kysely() {
      const tx = await (layer.client as Kysely<object>).startTransaction().execute();
      return { tx, end: (how: 'commit' | 'rollback') => tx[how]().execute() };
    },
  };
  return {
    ...layer,
    own: (work, isolation) => OWN[name].transaction(layer.client as never, work, isolation),
    raw: (on, sql) => OWN[name].raw(on as never, sql),
    nest: name === 'Kysely' ? undefined : (tx, work) => OWN[name].transaction(tx as never, work),
    manual: manuals[name as 'Knex'],
  };
}

function prisma8On(url: string): Client {
  const orm = openPrisma8(url);
  return {
    ...orm,
    own: (work, level) => orm.transaction(work, undefined, level),
    raw: (on, sql) => orm.query(sql, on),
    nest: (tx, work) => orm.transaction(work, tx),
  };
}

function sequelizeOn(url: string): Client {
  const client = openSequelize(url);
  const Stock = client.define('Stock', { quantity: 'integer' }, { tableName: 'Stock', timestamps: false });
  return {
    client,
    own: (work, level) => client.transaction({ isolationLevel: level?.toUpperCase() as never }, work),
    raw: (on, sql) =>
      client.query(sql, {
        transaction: on === client ? undefined : (on as Transaction),
        type: 'FOREIGNKEYS',
      }),
    nest: (tx, work) => client.transaction({ transaction: tx as Transaction }, work),
    async count(tx) {
      const transaction = tx === client ? undefined : (tx as Transaction);
      const stock = await Stock.findByPk(1, { transaction, rejectOnEmpty: true });
      await stock.update({ quantity: Number(stock.get('quantity')) + 1 }, { transaction });
    },
    async manual() {
      const tx = await client.transaction({ isolationLevel: 'READ COMMITTED' as never });
      return { tx, end: (how) => tx[how]() };
    },
    close: () => client.close(),
  };
}

async function endAfter(manual: Manual | undefined, work: (tx: unknown) => Promise<unknown>): Promise<void> {
  try {
    await work(manual?.tx);
    await manual?.end('commit');
  } catch (error) {
    // Sequelize has ended it if its commit has failed.
    await Promise.resolve(manual?.end('rollback')).catch(() => undefined);
    throw error;
  }
}

describeWithTwin('MariaDB', 'an own transaction without a data layer', (bench, isPostgres, isMysql) => {
  const READING = isPostgres ? "SELECT date_trunc('day', now())::text" : "SELECT md5('a')";
  const STOCK = isPostgres ? '"Stock"' : 'Stock';
  beforeAll(() =>
    bench.dataSource.query(
      isPostgres
        ? 'CREATE FUNCTION restock() RETURNS int LANGUAGE plpgsql AS $$ BEGIN UPDATE "Stock" SET quantity = quantity + 1; RETURN 1; END $$'
        : 'CREATE FUNCTION restock() RETURNS int DETERMINISTIC BEGIN UPDATE Stock SET quantity = quantity + 1; RETURN 1; END',
    ),
  );
  beforeAll(() => {
    const [update, fail] = [`UPDATE ${STOCK} SET quantity = 1`, `INSERT INTO ${STOCK} VALUES (1, 0)`];
    return bench.dataSource.query(
      isPostgres
        ? `CREATE PROCEDURE half() LANGUAGE plpgsql AS $$ BEGIN ${update}; COMMIT; ${fail}; END $$`
        : `CREATE PROCEDURE half() BEGIN ${update}; ${fail}; END`,
    );
  });

  describe.each(NAMES.filter((name) => isPostgres || name !== 'Prisma 8'))('of %s', (name) => {
    let db: Client;
    let app: OrmApplication;
    const start = async (options: LockModuleOptions = {}, provider?: Provider) => {
      const providers = [provider ?? { provide: 'DB', useValue: db.client }, Shop];
      app = await startWithOrm(options, { imports: [EventEmitterModule.forRoot()], providers });
      return app.module.get(Shop);
    };
    const own = async <T>(work: (tx: unknown) => Promise<T>) => await db.own(work, READ_COMMITTED);
    const isHeld = () => app.isHeld('stock:1');
    const heldAfterCall = (shop: Shop) => own((tx) => shop.sell(() => db.count(tx)).then(isHeld));

    beforeEach(async () => {
      await createStock(bench);
      db = open(name, bench.server.url);
    });
    afterEach(() => app.module.close().then(() => db.close()));

    it('keeps the lock until its commit, however the method gets it', async () => {
      const shop = await start();
      await times(4, () =>
        own(async (tx) => {
          await shop.sell(() => db.count(tx));
          await shop.sell(() => db.count(tx), tx);
          await outsideLocks(() => shop.sell(() => db.count(tx), tx));
          await sleep(10);
        }),
      );
      expect([await quantityOf(bench), isHeld(), app.warnings]).toEqual([12, false, []]);
    });

    it('ends before a listener gets its key, unless the event has it', async () => {
      const shop = await start();
      const emitter = app.module.get(EventEmitter2);
      const sales: Promise<unknown>[] = [];
      emitter.on(
        'ordered',
        ({ tx }: { tx?: unknown }) => void sales.push(shop.sell(() => db.count(tx ?? db.client))),
      );
      await own(async (tx) => {
        await shop.sell(() => db.count(tx), tx);
        emitter.emit('ordered', { tx });
        await sales[0];
        emitter.emit('ordered', {});
        await sleep(50);
      });
      await Promise.all(sales);
      expect(await quantityOf(bench)).toBe(3);
    });

    it('runs a call after it if its code does not await that, at the default level', async () => {
      const shop = await start();
      let mail: Promise<unknown> | undefined;
      await db.own(async (tx) => {
        await db.count(tx);
        mail = shop.sell(() => 'sent');
        await db.count(tx);
      });
      expect([await mail, await quantityOf(bench)]).toEqual(['sent', 2]);
    });

    it('refuses typeormLock(), unless that runs outside it or after it', async () => {
      const source = { provide: DataSource, useValue: bench.dataSource };
      const providers = [{ provide: 'DB', useValue: db.client }, source, Shop];
      app = await startWithOrm({ strategy: typeormLock() }, { providers });
      const sell = () => outcome(app.module.get(Shop).sell(() => 'sold'));
      const { later } = await own(() => Promise.resolve({ later: sell() }));
      expect([await later, await own(sell), await own(() => outsideLocks(sell))]).toEqual([
        'fine',
        'LOCK_CONFIGURATION',
        'fine',
      ]);
    });

    it('is found in a field, which onModuleInit may fill', async () => {
      const service = { db: undefined as unknown, onModuleInit: () => (service.db = db.client) };
      const late = name === 'Sequelize' ? db.client : service;
      expect(await heldAfterCall(await start({}, { provide: 'DB', useValue: late }))).toBe(true);
    });

    it('releases the lock with its rollback, drops afterCommit(), and rejects with the same error', async () => {
      const shop = await start();
      const [hook, error] = [jest.fn(), new Error('declined')];
      const failing = own((tx) =>
        shop.sell(() => db.count(tx).then(() => afterCommit(hook))).then(() => Promise.reject(error)),
      );
      await expect(failing).rejects.toBe(error);
      const stored = gate<unknown>();
      await own((tx) =>
        shop.sell(() => db.count(tx).then(() => afterCommit(() => stored.open(quantityOf(bench))))),
      );
      expect([await stored.passed, hook.mock.calls]).toEqual([1, []]);
    });

    it('keeps the lock beyond the transaction that has started it', async () => {
      const shop = await start();
      const [locked, goOn] = [gate(), gate()];
      let inner: Promise<unknown> | undefined;
      await own(async () => {
        inner = own((tx) => shop.sell(() => db.count(tx)).then(() => (locked.open(), goOn.passed)));
        await locked.passed;
      });
      const wasHeld = isHeld();
      goOn.open();
      await inner;
      expect([wasHeld, isHeld()]).toEqual([true, false]);
    });

    it('lends its lock to a transaction inside it', async () => {
      const shop = await start({ defaults: { waitTime: 0 } });
      await own(() => shop.sell(() => undefined).then(() => own((tx) => shop.sell(() => db.count(tx)))));
      expect(await quantityOf(bench)).toBe(1);
    });

    it('rolls back if the lock is lost before its commit', async () => {
      const shop = await start();
      const failing = own((tx) => shop.sell(() => db.count(tx)).then(() => app.lose('stock:1')));
      await expect(failing).rejects.toMatchObject({ code: 'LOCK_LOST' });
      expect(await quantityOf(bench)).toBe(0);
    });

    describe('under a lock that is lost', () => {
      type Work = (lose: () => Promise<unknown>) => PromiseLike<unknown>;
      const write = () => db.count(db.client);
      const raw = async (sql: string) => await db.raw(db.client, sql);
      const failedWrite = () => outcome(raw(`INSERT INTO ${STOCK} VALUES (1, 0)`));
      const after = async (work: Work, options?: LockModuleOptions) => {
        await start(options);
        return [
          await outcome(app.locks.run('stock:1', async () => await work(() => app.lose('stock:1')))),
          await quantityOf(bench),
        ];
      };

      it.each<[string, Work]>([
        ['is its first', (lose) => lose().then(write)],
        ['begins a transaction', (lose) => lose().then(() => own((tx) => db.count(tx)))],
        ['awaits its commit', (lose) => own((tx) => db.count(tx).then(lose))],
        ['is made by a function', (lose) => lose().then(() => raw('SELECT restock()'))],
        ['follows a function that only reads', (lose) => raw(READING).then(lose).then(write)],
        ['follows a failed one', (lose) => failedWrite().then(lose).then(write)],
      ])('refuses a write that %s', async (_when, work) => {
        expect(await after(work)).toEqual(['LOCK_LOST', 0]);
      });

      it.each<[string, Work, number]>([
        ['follows an earlier one', (lose) => write().then(lose).then(write), 2],
        [
          'follows a transaction',
          (lose) =>
            own((tx) => db.count(tx))
              .then(lose)
              .then(write),
          2,
        ],
        [
          'follows one beside a failed one',
          (lose) =>
            Promise.all([failedWrite(), raw(`UPDATE ${STOCK} SET quantity = 1`)])
              .then(lose)
              .then(write),
          2,
        ],
        [
          'follows a procedure that failed halfway',
          (lose) => outcome(raw('CALL half()')).then(lose).then(write),
          2,
        ],
        ['follows a function that writes', (lose) => raw('SELECT restock()').then(lose).then(write), 2],
        [
          'follows a read',
          (lose) =>
            lose()
              .then(() => raw(READING))
              .then(() => outsideLocks(write)),
          1,
        ],
        [
          'is lazy in outsideLocks()',
          (lose) => lose().then(() => outsideLocks(() => db.raw(db.client, 'SELECT restock()'))),
          1,
        ],
      ])('stores a write that %s', async (_when, work, stored) => {
        expect(await after(work)).toEqual(['LOCK_LOST', stored]);
      });

      it('stores a write that follows one whose reply was lost', async () => {
        const proxy = await StatementProxy.open(bench.server.url);
        await db.close();
        db = open(name, proxy.url);
        proxy.cause('lose the reply', /SET quantity = 1/);
        const unanswered = () => outcome(raw(`UPDATE ${STOCK} SET quantity = 1`));
        const end = await after((lose) => unanswered().then(lose).then(write));
        await db.close().finally(() => proxy.close());
        db = open(name, bench.server.url);
        expect([end, proxy.pending]).toEqual([['LOCK_LOST', 2], 0]);
      });

      if (name === 'Knex')
        it('refuses a write that follows a rollback() in a callback', async () => {
          const undone = () => own((tx) => db.count(tx).then(() => (tx as Knex.Transaction).rollback()));
          expect(await after((lose) => undone().then(lose).then(write))).toEqual(['LOCK_LOST', 0]);
        });

      if (name.startsWith('Prisma') || name === 'Drizzle')
        it.each<[string, Work, number]>([
          ['directly', (lose) => lose().then(write), 0],
          ['before its commit', (lose) => own((tx) => db.count(tx).then(lose)), 0],
          [
            'after a transaction',
            (lose) =>
              own((tx) => db.count(tx))
                .then(lose)
                .then(write),
            2,
          ],
        ])('gives a write %s the same answer with a data layer', async (_when, work, stored) => {
          const transactions = (name.startsWith('Prisma') ? prismaTransactions : drizzleTransactions)('DB');
          expect(await after(work, { transactions, defaults: { transaction: false } })).toEqual([
            'LOCK_LOST',
            stored,
          ]);
        });

      if (name !== 'Prisma' && name !== 'Drizzle')
        it('rejects the commit by hand of a first write', async () => {
          let end: string | undefined;
          const work: Work = async (lose) =>
            (end = await outcome(endAfter(await db.manual?.(), (tx) => db.count(tx).then(lose))));
          expect([await after(work), end]).toEqual([['LOCK_LOST', 0], 'LOCK_LOST']);
        });
    });

    it('refuses the write of a method outside its callback, but not a function that reads', async () => {
      const shop = await start();
      const beside = (work: (tx: unknown) => PromiseLike<unknown>) =>
        outcome(own((tx) => outcome(outsideLocks(() => shop.sell(() => work(tx))))));
      const ends = [];
      for (const sql of [READING, 'SELECT restock()']) ends.push(await beside((tx) => db.raw(tx, sql)));
      ends.push(await beside((tx) => db.count(tx)));
      expect([ends, await quantityOf(bench)]).toEqual([
        ['fine', 'LOCK_CONFIGURATION', 'LOCK_CONFIGURATION'],
        0,
      ]);
    });

    it('serves a test that rolls it back, at the default level', async () => {
      await start();
      const providers = [{ provide: 'DB', useValue: db.client }, Shop];
      const module = await (
        await Test.createTestingModule({ imports: [LockTestingModule.forTest()], providers }).compile()
      ).init();
      const sell = (tx: unknown) => db.count(tx).then(() => module.get(Shop).sell(() => db.count(tx)));
      const test = async () => await db.own((tx) => sell(tx).then(() => Promise.reject(new Error('undone'))));
      await expect(test().finally(() => module.close())).rejects.toThrow('undone');
    });

    it('runs afterCommit() after a caught error only if the rows are stored', async () => {
      const [shop, hook] = [await start(), jest.fn()];
      const sell = (tx: unknown) => shop.sell(() => db.count(tx).then(() => afterCommit(hook)));
      await outcome(
        own((tx) => sell(tx).then(() => outcome(Promise.resolve(db.raw(tx, 'SELECT * FROM missing'))))),
      );
      await shop.sell(() => sleep(5));
      expect([await quantityOf(bench), hook.mock.calls.length]).toEqual(isPostgres ? [0, 0] : [1, 1]);
    });

    if (!isPostgres)
      it('drops afterCommit() after a caught deadlock', async () => {
        const [shop, hook] = [await start(), jest.fn()];
        await bench.dataSource.query('INSERT INTO Stock VALUES (2, 0), (3, 0), (4, 0)');
        await bench.dataSource.transaction(async (other) => {
          // The server rolls back the transaction that has written less.
          for (const id of [2, 3, 4]) await other.query(`UPDATE Stock SET quantity = 1 WHERE id = ${id}`);
          await outcome(
            own(async (tx) => {
              await db.raw(tx, 'UPDATE Stock SET quantity = 1 WHERE id = 1');
              await shop.sell(() => afterCommit(hook));
              const second = Promise.resolve(db.raw(tx, 'UPDATE Stock SET quantity = 2 WHERE id = 2'));
              await Promise.all([
                outcome(second),
                other.query('SELECT * FROM Stock WHERE id = 1 FOR UPDATE'),
              ]);
            }),
          );
        });
        await shop.sell(() => sleep(5));
        expect([await quantityOf(bench), hook.mock.calls]).toEqual([0, []]);
      });

    if (name !== 'Kysely')
      it('drops only the afterCommit() of a savepoint that is rolled back', async () => {
        const [shop, hook] = [await start(), jest.fn()];
        const sell = (tx: unknown, sale: string) =>
          shop.sell(() => db.count(tx).then(() => afterCommit(() => hook(sale))));
        await own(async (tx) => {
          await db.nest?.(tx, (inner) => sell(inner, 'kept'));
          const fail = async (inner: unknown) =>
            await sell(inner, 'undone').then(() => db.raw(inner, 'SELECT * FROM missing'));
          await outcome(Promise.resolve(db.nest?.(tx, fail)));
          await sell(tx, 'later');
        });
        await shop.sell(() => sleep(5));
        expect([await quantityOf(bench), hook.mock.calls.flat().sort()]).toEqual([2, ['kept', 'later']]);
      });

    it('keeps the lock of an event handler only if the event has its tx', async () => {
      await start();
      const work = jest.fn(() => app.locks.run('inner', () => Promise.resolve('done')));
      const emit = (tx?: unknown) =>
        app.module
          .get(EventEmitter2)
          .emitAsync('sold', { work, tx })
          .then(() => sleep(5))
          .then(isHeld);
      const without = await db.own((tx) => db.count(tx).then(() => emit()), 'repeatable read');
      expect([without, await own(emit)]).toEqual([false, true]);
      expect(await Promise.all(work.mock.results.map(({ value }): unknown => value))).toEqual([
        'done',
        'done',
      ]);
    });

    it('lets outsideLocks() keep a lock short', async () => {
      const shop = await start();
      expect(
        await own(() =>
          outsideLocks(() => shop.sell(() => undefined))
            .then(() => sleep(5))
            .then(isHeld),
        ),
      ).toBe(false);
    });

    it('is refused as an argument if its client is no provider, unless the lock comes first', async () => {
      const shop = await start({}, { provide: 'DB', useValue: {} });
      // The builders of Kysely have one class, which an earlier test has patched.
      const late = name === 'Kysely' ? await db.manual?.() : undefined;
      const inside = (work: (tx: unknown) => Promise<unknown>) => (late ? work(late.tx) : own(work));
      const sell = (tx: unknown) => shop.sell(() => db.count(tx), tx);
      await expect(inside(sell)).rejects.toThrow("whose commit the library can't see");
      await late?.end('rollback');
      await shop.sell(() => own(sell));
      await sell(db.client);
      expect(await quantityOf(bench)).toBe(2);
    });

    if (name === 'Knex')
      it('is refused as such an argument under another spelling, if the defaults keep that apart', async () => {
        const shop = await start({ defaults: { normalize: false } }, { provide: 'DB', useValue: {} });
        await expect(shop.sell(() => own((tx) => shop.sellPadded(tx)))).rejects.toThrow("can't see");
      });

    it('refuses a lock after a read under REPEATABLE READ, and takes one under other levels', async () => {
      const shop = await start();
      const sell = async (isolation?: Isolation) =>
        await db.own((tx) => db.count(tx).then(() => shop.sell(() => db.count(tx))), isolation);
      const outcomes = [];
      for (const isolation of ['repeatable read', undefined, READ_COMMITTED, 'serializable'] as const)
        outcomes.push(
          await sell(isolation).then(
            () => 'stored',
            ({ code }) => code as string,
          ),
        );
      const refused = 'LOCK_CONFIGURATION';
      expect(outcomes).toEqual([refused, isPostgres ? 'stored' : refused, 'stored', 'stored']);
      expect([await quantityOf(bench), isHeld()]).toEqual([isPostgres ? 6 : 4, false]);
    });

    // The tests' user of MySQL may not set it.
    if (!isPostgres && !isMysql)
      it("takes a lock if READ COMMITTED is the server's level", async () => {
        const level = (to: string) => bench.dataSource.query(`SET GLOBAL TRANSACTION ISOLATION LEVEL ${to}`);
        bench.needsOwnServer();
        await db.close();
        await level('READ COMMITTED');
        db = open(name, bench.server.url);
        const shop = await start();
        await Promise.resolve(db.own((tx) => db.count(tx).then(() => shop.sell(() => db.count(tx))))).finally(
          () => level('REPEATABLE READ'),
        );
        expect(await quantityOf(bench)).toBe(2);
      });

    if (name === 'Knex' || name === 'Sequelize') {
      it('takes a lock before its first read under REPEATABLE READ', async () => {
        const shop = await start();
        await times(3, async () => await db.own((tx) => shop.sell(() => db.count(tx)), 'repeatable read'));
        expect(await quantityOf(bench)).toBe(3);
      });
    }

    if (name !== 'Prisma' && name !== 'Drizzle')
      it('refuses the write of a method that has a manual one from a closure, unless the lock comes first', async () => {
        const shop = await start();
        const manually = async (work: (tx: unknown) => Promise<unknown>) => {
          const manual = await db.manual?.();
          await endAfter(manual, work);
        };
        const sell = (tx: unknown) => shop.sell(() => db.count(tx));
        await expect(manually(sell)).rejects.toThrow(
          'Shop.sell writes in a transaction that was begun before',
        );
        const swallow = (tx: unknown) =>
          shop.sell(() =>
            db.count(name === 'Kysely' ? (tx as Kysely<object>).withoutPlugins() : tx).catch(() => undefined),
          );
        await expect(manually(swallow)).rejects.toThrow('Shop.sell writes in a transaction');
        const inYounger = (tx: unknown) => own(() => sell(tx));
        await expect(manually(inYounger)).rejects.toThrow('Shop.sell writes in a transaction');
        await manually((tx) => db.count(tx));
        await shop.sell(async () => {
          const manual = await outsideLocks(() => db.manual?.());
          await db.count(manual?.tx).then(() => manual?.end('commit'));
        });
        await shop.sell(() => manually(sell));
        await manually(async (tx) => {
          await using lease = await app.locks.acquire('stock:1');
          await lease.run(() => db.count(tx));
        });
        expect(await quantityOf(bench)).toBe(4);
      });

    if (name !== 'Kysely')
      it('is left alone if it is switched off', async () => {
        const shop = await start({ integrations: { clients: false, sequelize: false } });
        expect(
          await own((tx) =>
            shop
              .sell(() => db.count(tx), tx)
              .then(() => sleep(5))
              .then(isHeld),
          ),
        ).toBe(false);
      });

    if (name === 'Knex') {
      it('is seen on a copy of the client, and by a savepoint of a manual one', async () => {
        const [shop, knex] = [await start(), db.client as Knex];
        const options = { isolationLevel: READ_COMMITTED } as const;
        const ofCopy = await knex.withUserParams({}).transaction(
          () =>
            shop
              .sell(() => undefined)
              .then(() => sleep(5))
              .then(isHeld),
          options,
        );
        const tx = await knex.transaction(options);
        await tx.transaction((inner) => shop.sell(() => db.count(inner), inner));
        const ofSavepoint = isHeld();
        await tx.commit();
        expect([ofCopy, ofSavepoint]).toEqual([true, true]);
      });

      it('leaves no unhandled rejection after asCallback()', async () => {
        await start();
        const failing = (db.client as Knex).transaction(() => Promise.reject(new Error('declined')));
        const error = await new Promise((done) =>
          (failing as unknown as { asCallback(done: unknown): void }).asCallback(done),
        );
        expect(await sleep(5, error)).toMatchObject({ message: 'declined' });
      });
    }

    if (name === 'Prisma')
      it("has the level of the client's transactionOptions", async () => {
        const shop = await start();
        const { transactionOptions } = Reflect.get(db.client as object, '_engineConfig') as {
          transactionOptions: object;
        };
        Object.assign(transactionOptions, { isolationLevel: 'RepeatableRead' });
        await expect(db.own(() => shop.sell(() => undefined))).rejects.toThrow('with REPEATABLE READ');
      });

    if (name === 'Sequelize')
      it.each([[undefined], [{}]])('releases the lock after a spy that passes %j', async (tx) => {
        const spy = jest.spyOn(db.client as Sequelize, 'transaction') as jest.SpyInstance;
        spy.mockImplementation(async (_options, work: (tx: unknown) => unknown) => await work(tx));
        const shop = await start();
        expect([await own(() => shop.sell(() => 'sold')), isHeld()]).toEqual(['sold', false]);
      });

    if (name === 'Knex' && !isPostgres)
      it('asks for its level once, however many keys it gets', async () => {
        await start();
        const sent: string[] = [];
        const knex = (db.client as Knex).on('query', ({ sql }: { sql: string }) => sent.push(sql));
        (knex.client as { pool: EventEmitter }).pool.on(
          'createSuccess',
          (_id: number, connection: { query(sql: string): unknown }) =>
            connection.query('SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED'),
        );
        await db.own(async (tx) => {
          await db.count(tx);
          for (const key of ['a', 'b', 'c']) await app.locks.run(key, () => undefined);
        });
        expect(sent.filter((sql) => sql.startsWith('SHOW'))).toHaveLength(1);
      });

    if (name === 'Sequelize')
      it("drops afterCommit() after a rollback that has a tracer's comment", async () => {
        const shop = await start();
        const client = db.client as Sequelize;
        const query = client.query.bind(client) as (sql: unknown, options: unknown) => unknown;
        const traced: typeof query = (sql, options) =>
          query(typeof sql === 'string' ? `/* request 1 */ ${sql}` : sql, options);
        Object.assign(client, { query: traced });
        const [hook, stored] = [jest.fn(), gate()];
        const sell = (tx: unknown, work: () => void) =>
          shop.sell(() => db.count(tx).then(() => afterCommit(work)));
        await outcome(own((tx) => sell(tx, hook).then(() => Promise.reject(new Error('declined')))));
        await own((tx) => sell(tx, stored.open));
        await stored.passed;
        expect(hook).not.toHaveBeenCalled();
      });

    if (name === 'Sequelize')
      it("ends before a listener gets its sender's key, although useCLS() shows it to that listener", async () => {
        const storage = new AsyncLocalStorage<Map<string, unknown>>();
        Sequelize.useCLS({
          run: (work: () => void) => storage.run(new Map(storage.getStore()), work),
          bind: (work: unknown) => work,
          get: (key: string) => storage.getStore()?.get(key),
          set: (key: string, value: unknown) => storage.getStore()?.set(key, value),
        });
        const shop = await start();
        const emitter = app.module.get(EventEmitter2);
        const steps: string[] = [];
        let heard: Promise<unknown> | undefined;
        emitter.on(
          'ordered',
          () => void (heard = shop.sell(() => (steps.push('listener'), db.count(db.client)))),
        );
        const order = (tx: unknown) => (
          emitter.emit('ordered'),
          db.count(tx).then(() => steps.push('sender'))
        );
        await shop
          .sell(() => own(order))
          .then(() => heard)
          .finally(() => Reflect.deleteProperty(Sequelize, '_cls'));
        expect([steps, await quantityOf(bench)]).toEqual([['sender', 'listener'], 2]);
      });

    if (name === 'Sequelize')
      it('reaches a later spy on the class', async () => {
        await start();
        const query = jest.spyOn(Sequelize.prototype, 'query').mockResolvedValue('mocked' as never);
        expect(await (db.client as Sequelize).query('SELECT 1').finally(() => query.mockRestore())).toBe(
          'mocked',
        );
      });

    if (name.startsWith('Prisma') || name === 'Sequelize')
      it('leaves a spy a spy', async () => {
        const method = name === 'Prisma' ? '$transaction' : 'transaction';
        const client = db.client as Record<string, () => unknown>;
        jest.spyOn(client, method);
        expect(await heldAfterCall(await start())).toBe(true);
        expect(client[method]).toHaveBeenCalledTimes(1);
      });
  });
});

it('takes mocks and data that look like a client or a transaction', async () => {
  const deep: unknown = new Proxy(jest.fn(), { get: (_, name) => (name === 'then' ? undefined : deep) });
  const mocks = [
    { $transaction: jest.fn((work: () => unknown) => work()), $queryRaw: jest.fn() },
    { transaction: jest.fn(), selectFrom: jest.fn(), isTransaction: true, rollback: true, nestedIndex: 0 },
    Object.assign(jest.fn(), { transaction: jest.fn() }),
  ];
  const providers = mocks.map((useValue, index) => ({ provide: `DB${index}`, useValue }));
  const { module } = await startWithOrm({}, { providers: [...providers, Shop] });
  const answers = [...mocks, deep].map((mock) => module.get(Shop).sell(() => 'ran', mock));
  expect(await Promise.all(answers).finally(() => module.close())).toEqual(['ran', 'ran', 'ran', 'ran']);
  expect(mocks[1].transaction).not.toHaveBeenCalled();
});
