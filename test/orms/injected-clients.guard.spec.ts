/** What only an injected client has. `test/contract/transactions` has the rules of all data layers. */
import { setTimeout as sleep } from 'node:timers/promises';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import { PrismaPg } from '@prisma/adapter-pg';
import { sql } from 'drizzle-orm';
import { int, mysqlTable } from 'drizzle-orm/mysql-core';
import { drizzle, type NodePgDatabase } from 'drizzle-orm/node-postgres';
import { alias, integer, pgTable, withReplicas } from 'drizzle-orm/pg-core';
import { afterCommit, DistributedLock, outsideLocks } from 'nestjs-distributed-lock';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { INJECTED, injectedOn, type InjectedOrm } from '../support/orms/injected-clients';
import { createStock, quantityOf, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { PrismaClient } from '../support/prisma/generated/prisma/client';
import type { Prisma8 } from '../support/prisma/prisma-8';
import { CONFLICT, describeWithTwin, orConflict } from '../support/typeorm/lock-bench';

class Shop {
  @DistributedLock('given')
  async given(_tx: unknown): Promise<void> {}
}

type Work = () => PromiseLike<unknown>;

/** Ways to write 7. What they keep is made before the application starts. */
function writesOfPrisma(prisma: PrismaClient): Record<string, Work> {
  const seven = { where: { id: 1 }, data: { quantity: 7 } };
  const { stock } = prisma;
  const extended = prisma.$extends({ query: { $allOperations: ({ args, query }) => query(args) } });
  const auditing = prisma.$extends({
    query: { $allOperations: ({ args, query }) => stock.update(seven).then(() => query(args)) },
  });
  return {
    query: () => stock.update(seven),
    extended: () => extended.stock.update(seven),
    'in an extension': () => auditing.stock.count(),
    batch: () => prisma.$transaction([stock.count(), extended.stock.update(seven)]),
    transaction: () => extended.$transaction((tx) => tx.stock.update(seven)),
  };
}

function writesOfPrisma8(db: Prisma8): Record<string, Work> {
  const seven = { quantity: 7 };
  const { Stock } = db.orm.public;
  const plan = db.raw.sql`UPDATE "Stock" SET quantity = ${7}`.affectedCount().build();
  const early = db.prepare({}, () => db.sql.public.Stock.update(seven).returning('id').build());
  const readAll = (rows: AsyncIterable<unknown>) => Array.fromAsync(rows);
  return {
    query: () => Stock.where({ id: 1 }).updateFirst(seven),
    lazy: () => Stock.where({ id: 1 }).updateAll(seven),
    'read row by row': () => readAll(Stock.where({ id: 1 }).updateAll(seven)),
    'of several statements': () => Stock.where((stock) => stock.quantity.lt(7)).updateFirst(seven),
    raw: () => db.execute(plan),
    'prepared before the start': async () => (await early).query(db.runtime(), {}),
    transaction: () => db.transaction((tx) => tx.execute(plan)),
  };
}

function writesOfDrizzle(db: NodePgDatabase, stock: typeof STOCK): Record<string, Work> {
  const prepare = (name: string) =>
    db
      .update(stock)
      .set({ quantity: sql`${sql.placeholder('to')}` })
      .prepare(name);
  const early = prepare('early');
  let late: typeof early | undefined;
  return {
    query: () => db.update(stock).set({ quantity: 7 }),
    raw: () => db.execute(sql`UPDATE ${stock} SET quantity = 7`),
    'prepared before the start': () => early.execute({ to: 7 }),
    'prepared in an earlier call': () => (late ??= prepare('late')).execute({ to: 7 }),
    transaction: () => db.transaction((tx) => tx.update(stock).set({ quantity: 7 })),
  };
}

const STOCK = pgTable('Stock', { id: integer(), quantity: integer() });

describeWithTwin('MariaDB', 'an injected client', (bench, isPostgres) => {
  const stock = isPostgres ? STOCK : (mysqlTable('Stock', { id: int(), quantity: int() }) as never);
  const reset = () =>
    bench.dataSource.query(`UPDATE ${bench.dataSource.driver.escape('Stock')} SET quantity = 0`);
  beforeAll(() => createStock(bench));
  beforeEach(() => reset().then(() => bench.dataSource.query('DELETE FROM distributed_lock')));

  describe.each(injectedOn(isPostgres))('with %s', (name) => {
    const [isPrisma, isDrizzle] = [name === 'injected Prisma', name.includes('Drizzle')];
    let orm: InjectedOrm;
    let app: OrmApplication;
    let writes: Record<string, Work>;
    let earlyRead: { iterator(): AsyncIterable<unknown> };

    beforeAll(async () => {
      orm = INJECTED[name](bench.server.url);
      const writesOf = isDrizzle ? writesOfDrizzle : isPrisma ? writesOfPrisma : writesOfPrisma8;
      writes = writesOf(orm.client as never, stock);
      if (isDrizzle) earlyRead = (orm.client as NodePgDatabase).select().from(stock).prepare('all') as never;
      app = await startWithOrm(
        { transactions: orm.transactions(), defaults: { transaction: false } },
        { providers: [orm.provider, Shop] },
      );
    });
    afterAll(() => app.module.close().then(() => orm.close()));

    const locked = (work: () => unknown, on = app) =>
      on.locks.run('stock', work as () => Promise<unknown>, { transaction: true });
    const failing = (work: () => unknown) =>
      expect(
        locked(async () => {
          await work();
          throw new Error('declined');
        }),
      ).rejects.toThrow('declined');
    const expectOfEach = async (expected: unknown, run: (write: Work) => Promise<unknown>) => {
      for (const [way, write] of Object.entries(writes))
        expect([way, await reset().then(() => run(write))]).toEqual([way, expected]);
    };
    const stored = () => quantityOf(bench);

    it('undoes each kind of write with a failed call', () =>
      expectOfEach([0, 7], async (write) => [
        await failing(write).then(stored),
        await locked(write).then(stored),
      ]));

    it('refuses each kind of write after the rollback', () =>
      expectOfEach(['LockNotOwnedError', 0], async (write) => {
        const ended = gate();
        let late: Promise<unknown> | undefined;
        await failing(() => void (late = ended.passed.then(write).catch((error: Error) => error.name)));
        ended.open();
        return [await late, await stored()];
      }));

    it('lets a lazy query leave through outsideLocks()', () =>
      expectOfEach(7, (write) => failing(() => outsideLocks(write)).then(stored)));

    it('sends a lazy query of outsideLocks() that the transaction does not await', async () => {
      await failing(() => void outsideLocks(writes['query']));
      await eventually('the write', async () => (await stored()) !== 0);
      expect(await stored()).toBe(7);
    });

    it('starts no thenable of another package in outsideLocks()', async () => {
      const builder = { then: jest.fn() };
      await locked(() => expect(outsideLocks(() => builder)).toBe(builder));
      expect(builder.then).not.toHaveBeenCalled();
    });

    it('starts no query in outsideLocks() without a transaction', () => {
      const query = writes['query']();
      expect(outsideLocks(() => query) === query).toBe(true);
    });

    it('sends a lazy query of afterCommit()', async () => {
      await locked(() => afterCommit(writes['query']));
      await eventually('the write', async () => (await stored()) !== 0);
      expect(await stored()).toBe(7);
    });

    it('keeps other requests out of an open call', () =>
      expectOfEach(7, async (write) => {
        const begun = gate();
        const other = begun.passed.then(write);
        return failing(() => (begun.open(), other)).then(stored);
      }));

    it('stays outside its own transaction that has no lock', () =>
      expectOfEach(7, (write) =>
        orm
          .transaction(async () => {
            await write();
            throw new Error('declined');
          })
          .catch(stored),
      ));

    it('keeps a lock until the commit of its own transaction', async () => {
      const inside = await orm.transaction(() =>
        app.locks.run('stock', () => orm.count()).then(async () => [await stored(), app.isHeld('stock')]),
      );
      expect([inside, await stored(), app.isHeld('stock')]).toEqual([[0, true], 1, false]);
    });

    it('finds a transaction among the arguments, in another async context', async () => {
      const isHeld = await orm.transaction(async (tx) => {
        await outsideLocks(() => app.module.get(Shop).given(tx));
        return stored().then(() => app.isHeld('given'));
      });
      expect([isHeld, app.isHeld('given')]).toEqual([true, false]);
    });

    it('serves more keys at once than it has connections', async () => {
      const call = (key: number) =>
        app.locks.run(`key:${key}`, () => orm.query('SELECT 1'), { transaction: true });
      expect(await Promise.all(Array.from({ length: 25 }, (_, key) => call(key)))).toHaveLength(25);
    });

    if (!isPostgres) {
      it('loses no update under a plain lock after an earlier read', async () => {
        const sell = () => app.locks.run('stock', () => orm.count());
        const work = (tx: unknown) =>
          orm
            .query('SELECT * FROM Stock', tx)
            .then(() => outsideLocks(sell))
            .then(sell);
        const sale = orm.transaction(work, undefined, 'repeatable read').then(() => 'sold');
        const withClause = bench.checksSnapshots ? [CONFLICT, 1] : ['sold', 2];
        expect([await orConflict(sale).catch(String), await stored()]).toEqual(
          isPrisma ? [expect.stringContaining('READ COMMITTED'), 1] : withClause,
        );
      });
    }

    if (isDrizzle && !isPostgres) {
      it('shows an iterator the writes of the call', async () => {
        const rows: unknown[] = [];
        await locked(async () => {
          await writes['query']();
          for (const read of [earlyRead, (orm.client as NodePgDatabase).select().from(stock) as never])
            for await (const row of read.iterator()) rows.push(row);
        });
        expect(rows).toMatchObject([{ quantity: 7 }, { quantity: 7 }]);
      });
    }

    if (name === 'injected Drizzle' && isPostgres) {
      it('obeys a condition that follows outsideLocks()', async () => {
        const update = () =>
          (orm.client as NodePgDatabase).update(stock).set({ quantity: sql`quantity + 1` });
        await failing(() => outsideLocks(update).where(sql`id = 2`));
        await failing(() => outsideLocks(update).execute());
        expect(await stored()).toBe(1);
      });

      it('answers null for the missing row of a left join', async () => {
        const query = (orm.client as NodePgDatabase)
          .select()
          .from(stock)
          .leftJoin(alias(stock, 'other'), sql`false`);
        expect(await locked(() => query)).toEqual([{ Stock: { id: 1, quantity: 0 }, other: null }]);
      });

      it('leaves a second client on the same pool alone', async () => {
        const second = drizzle({ client: (orm.client as ReturnType<typeof drizzle>).$client });
        await failing(() => second.update(stock).set({ quantity: 7 }));
        expect(await stored()).toBe(7);
      });

      it('reads from the primary of withReplicas()', async () => {
        const [primary, replica] = [0, 1].map(() => INJECTED[name](bench.server.url));
        const useValue = withReplicas(primary.client as never, [replica.client as never]);
        const own = await startWithOrm(
          { transactions: orm.transactions() },
          { providers: [{ provide: 'CLIENT', useValue }] },
        );
        await locked(() => orm.count(useValue).then(() => orm.count(useValue)), own);
        await Promise.all([own.module.close(), primary.close(), replica.close()]);
        expect(await stored()).toBe(2);
      });
    }

    if (isPrisma) {
      it('refuses a batch with a stricter isolation level', async () => {
        const batch = () =>
          (orm.client as PrismaClient).$transaction([writes['query']() as never], {
            isolationLevel: 'Serializable',
          });
        await expect(locked(batch)).rejects.toThrow("can't be SERIALIZABLE");
      });

      it('undoes a failed batch alone', async () => {
        const prisma = orm.client as PrismaClient;
        await locked(async () => {
          const batch = prisma.$transaction([
            writes['query']() as never,
            prisma.stock.create({ data: { id: 1, quantity: 0 } }),
          ]);
          await expect(batch).rejects.toMatchObject({ code: 'P2002' });
          await orm.count();
        });
        expect(await stored()).toBe(1);
      });
    }

    if (isPrisma && isPostgres) {
      class PrismaService extends PrismaClient {
        readonly destroying = gate();

        constructor() {
          super({
            adapter: new PrismaPg({ connectionString: bench.server.url }),
            transactionOptions: { timeout: 50, maxWait: 1 },
          });
        }

        onModuleDestroy() {
          this.destroying.open();
          return this.$disconnect();
        }

        onApplicationShutdown() {
          return this.$disconnect();
        }
      }
      const start = () =>
        startWithOrm(
          { transactions: prismaTransactions(PrismaService), shutdownTimeout: 60_000 },
          { providers: [PrismaService] },
        );

      it('keeps no result of a call that has ended', async () => {
        setFlagsFromString('--expose-gc');
        const collect = runInNewContext('gc') as () => void;
        const results: WeakRef<object>[] = [];
        for (let count = 0; count < 30; count += 1)
          results.push(new WeakRef((await locked(() => ({}))) as object));
        await sleep(0);
        collect();
        // A connection or a timer may keep the async context of the call that has made it.
        expect(results.filter((result) => result.deref() !== undefined).length).toBeLessThan(15);
      });

      it('lifts the timeout of Prisma for a call only', async () => {
        const own = await start();
        const prisma = own.module.get(PrismaService);
        const slow = () =>
          prisma.$transaction((tx) => sleep(200).then(() => orm.count(tx)), { maxWait: 60_000 });
        await locked(slow, own);
        await expect(slow()).rejects.toMatchObject({ code: 'P2028' });
        await own.module.close();
        expect(await stored()).toBe(1);
      });

      it('waits for a connection longer than the maxWait of the client', async () => {
        const own = await start();
        const call = (key: number) =>
          own.locks.run(`key:${key}`, () => sleep(100, key), { transaction: true });
        const keys = [...Array(11).keys()];
        expect(await Promise.all(keys.map(call)).finally(() => own.module.close())).toEqual(keys);
      });

      it('lets a holder and its waiter commit while onModuleDestroy disconnects', async () => {
        const own = await start();
        const prisma = own.module.get(PrismaService);
        const begun = gate();
        const sell = async () => {
          await orm.count(prisma);
          begun.open();
          await prisma.destroying.passed;
          await orm.count(prisma);
        };
        await Promise.allSettled([
          locked(sell, own),
          locked(sell, own),
          begun.passed.then(() => own.module.close()),
        ]);
        expect(await stored()).toBe(4);
      });

      it('keeps the keys of a service and of its extended clients', async () => {
        const own = await start();
        const keysOf = (client: PrismaService) => [Object.keys(client), Object.keys(client.$extends({}))];
        expect(keysOf(own.module.get(PrismaService))).toEqual(keysOf(new PrismaService()));
        await own.module.close();
      });
    }
  });
});
