import { randomUUID } from 'node:crypto';
import { Logger, Module, type ModuleMetadata } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  ClsPluginTransactional,
  TransactionHost,
  type TransactionalAdapter,
} from '@nestjs-cls/transactional';
import { int, mysqlTable } from 'drizzle-orm/mysql-core';
import type { MySql2Database } from 'drizzle-orm/mysql2';
import type { Knex } from 'knex';
import type { IsolationLevel, Kysely } from 'kysely';
import { type Connection, format } from 'mysql2';
import { ClsModule } from 'nestjs-cls';
import { LockModule, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { clientOf } from '../../libs/lock/src/data-layers/known-clients';
import { rowsOf } from '../../libs/lock/src/sql/response-rows';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { notRun } from '../support/not-run';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { dealtTo } from '../support/servers/twins';
import { CONFLICT, DATABASES, LockBench, orConflict } from '../support/typeorm/lock-bench';

type ClientName = 'TypeORM' | keyof typeof DATA_LAYERS;
type Mode = 'transaction: true' | 'a plain lock' | 'a plain lock, and no transactions' | 'typeormLock';

/** The application's own transaction. */
interface Own {
  readonly tx: unknown;
  query(sql: string): Promise<unknown>;
  /** Reads the quantity, and then writes one more. */
  count(): Promise<unknown>;
}

interface Shop {
  readonly locks: LockService;
  /** Of TypeORM's data source. */
  readonly manager?: EntityManager;
  transaction(work: (own: Own) => Promise<unknown>, isReadCommitted?: boolean): Promise<unknown>;
  close(): Promise<unknown>;
}

const SETUPS: readonly { readonly client: ClientName; readonly mode: Mode }[] = [
  ...(['Prisma', 'Drizzle', 'Knex', 'Kysely'] as const).flatMap((client) =>
    (['transaction: true', 'a plain lock', 'a plain lock, and no transactions'] as const).map((mode) => ({
      client,
      mode,
    })),
  ),
  ...(['transaction: true', 'a plain lock', 'typeormLock'] as const).map((mode) => ({
    client: 'TypeORM' as const,
    mode,
  })),
];

const CALLS = 5;
const REFUSAL = /older than the lock.*READ COMMITTED/;

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describe.each(DATABASES.filter(({ database }) => database !== 'PostgreSQL'))(
  'a lock in the application’s transaction on $database',
  ({ start, database }) => {
    let bench: LockBench;
    let shop: Shop;

    const quantity = async (): Promise<unknown> =>
      rowsOf(await bench.dataSource.query('SELECT quantity FROM Stock'))[0]?.['quantity'];

    beforeAll(async () => {
      jest.spyOn(Logger.prototype, 'warn').mockImplementation();
      bench = await LockBench.open(start);
      for (const sql of [
        'CREATE TABLE Stock (id integer PRIMARY KEY, quantity integer NOT NULL)',
        'INSERT INTO Stock VALUES (1, 0)',
        'CREATE VIEW simple_view AS SELECT quantity FROM Stock',
        'CREATE VIEW sum_view AS SELECT sum(quantity) AS quantity FROM Stock',
        'CREATE ALGORITHM = TEMPTABLE VIEW copied_view AS SELECT quantity FROM Stock',
        'CREATE VIEW union_view AS SELECT quantity FROM Stock UNION SELECT quantity FROM Stock',
        'CREATE VIEW subquery_view AS SELECT id, (SELECT quantity FROM Stock) AS quantity FROM Stock',
        'CREATE VIEW outer_view AS SELECT quantity FROM subquery_view',
      ])
        await bench.dataSource.query(sql);
    });

    afterAll(() => bench.close());

    describe.each(dealtTo(database, SETUPS))('with $client and $mode', ({ client, mode }) => {
      const showsSql = client !== 'Prisma';
      const isFenced = mode === 'transaction: true';
      const locked = (work: () => Promise<unknown>, key = 'stock:1'): Promise<unknown> =>
        shop.locks.run(key, work, { transaction: isFenced || undefined });
      const read = (own: Own): Promise<unknown> => own.query('SELECT quantity FROM Stock');
      const write = (own: Own): Promise<unknown> =>
        client === 'Prisma'
          ? (own.tx as PrismaClient).stock.createMany({ data: [] })
          : own.query("INSERT INTO stock_order (buyer) VALUES ('a')");
      const countBy = (select: string) => async (own: Own) =>
        own.query(
          `UPDATE Stock SET quantity = ${Number(rowsOf(await own.query(select))[0]?.['quantity']) + 1}`,
        );

      beforeAll(async () => {
        await bench.dataSource.query('DELETE FROM distributed_lock');
        shop = await (client === 'TypeORM' ? typeormShop(bench, mode) : clsShop(bench, client, mode));
        // MySQL may find a deadlock among the waiters for a new row whose insert is rolled back.
        if (mode === 'typeormLock') await locked(() => Promise.resolve());
      });
      beforeEach(() => bench.dataSource.query('UPDATE Stock SET quantity = 0'));
      afterAll(() => shop.close());

      /**
       * All transactions run `first` before any of them runs `then`. Each that resolves must have counted, and each other one
       * must name the remedy, or be the server's own refusal. Returns how many the library has not refused.
       */
      async function race(
        first: (own: Own) => Promise<unknown>,
        then: (own: Own) => Promise<unknown>,
        isReadCommitted = false,
      ): Promise<number> {
        const all = gate();
        let ready = 0;
        const work = async (own: Own): Promise<unknown> => {
          await first(own).finally(() => (ready += 1) === CALLS && all.open());
          await all.passed;
          return then(own);
        };
        const before = Number(await quantity());
        const ends = await Promise.allSettled(
          Array.from({ length: CALLS }, () => orConflict(shop.transaction(work, isReadCommitted))),
        );
        const errors = ends.flatMap((end) => (end.status === 'rejected' ? [String(end.reason)] : []));
        expect(errors.filter((error) => !REFUSAL.test(error))).toEqual([]);
        const conflicts = ends.filter((end) => end.status === 'fulfilled' && end.value === CONFLICT).length;
        // Only a transaction that has read can be overtaken, and the first holder never is.
        expect(conflicts).toBeLessThan(
          bench.checksSnapshots && !isReadCommitted && first !== write ? CALLS : 1,
        );
        expect(Number(await quantity()) - before).toBe(CALLS - errors.length - conflicts);
        return CALLS - errors.length;
      }

      const count = (own: Own): Promise<unknown> => locked(() => own.count());

      it('loses no update after an earlier read', async () => {
        const resolved = await race(read, count);
        if (showsSql) expect(resolved).toBe(CALLS);
      });

      it('loses no update after the read of another locked call', async () => {
        await race((own) => locked(() => read(own), `cart:${randomUUID()}`), count);
      });

      it('loses no update in a nested transaction', async () => {
        if (client === 'Kysely') notRun('Kysely has no nested transactions.');
        const nest = (tx: unknown, work: (inner: unknown) => Promise<unknown>): Promise<unknown> =>
          client === 'Prisma' ? (tx as PrismaClient).$transaction(work) : (tx as Knex).transaction(work);
        await race(read, ({ tx }) => {
          let counting: Promise<unknown> | undefined;
          const nested = () => nest(tx, (inner) => (counting = countBy(SELECT)(rawOwn(client, inner))));
          // The server's refusal takes the savepoint along. Drizzle then throws the error of its rollback instead.
          return locked(nested).finally(() => counting);
        });
      });

      it.each([
        'SELECT quantity FROM Stock UNION ALL SELECT 0 ORDER BY quantity DESC',
        'WITH s AS (SELECT * FROM Stock) SELECT min(quantity) AS quantity FROM (SELECT quantity FROM Stock UNION SELECT quantity FROM s) u',
        'SELECT quantity FROM simple_view',
      ])('loses no update by %s', async (select) => {
        const resolved = await race(read, (own) => locked(() => countBy(select)(own)));
        if (showsSql) expect(resolved).toBe(CALLS);
      });

      if (showsSql) {
        it('loses no update under a lease that was acquired by hand', async () => {
          await race(read, async (own) => {
            const lease = await shop.locks.acquire('stock:1');
            await own.count().finally(() => lease.release());
          });
        });
      }

      it('reads through a closed view only if a fence shows that no holder has overtaken it', async () => {
        const ending = shop.transaction(async (own) => {
          await read(own);
          await locked(() => own.count().then(() => countBy(FROM_VIEW)(own)));
        });
        await (isFenced ? ending : expect(ending).rejects.toThrow(REFUSAL));
        expect(await quantity()).toBe(isFenced ? 2 : 0);
      });

      it.each(['sum_view', 'copied_view', 'union_view', 'subquery_view', 'outer_view'])(
        'loses no update through %s',
        async (view) => {
          const resolved = await race(read, (own) =>
            locked(() => countBy(`SELECT quantity FROM ${view}`)(own)),
          );
          if (showsSql && view === 'sum_view' && database === 'MySQL') expect(resolved).toBe(CALLS);
        },
      );

      it('loses no update through a view that is read with a row lock', async () => {
        await race(read, (own) => locked(() => countBy(`${FROM_VIEW} FOR UPDATE`)(own)));
      });

      it('runs every call that locks before its first read', async () => {
        expect(await race(write, count)).toBe(CALLS);
        expect(await race(write, (own) => locked(() => countBy(FROM_VIEW)(own)))).toBe(CALLS);
      });

      it('runs every call at READ COMMITTED', async () => {
        expect(await race(read, count, true)).toBe(CALLS);
        expect(await race(read, (own) => locked(() => countBy(FROM_VIEW)(own)), true)).toBe(CALLS);
      });

      it('runs every call that only writes, or reads with a row lock', async () => {
        const add = (own: Own): Promise<unknown> => own.query('UPDATE Stock SET quantity = quantity + 1');
        expect(await race(read, (own) => locked(() => add(own)))).toBe(CALLS);
        expect(await race(read, (own) => locked(() => countBy(`${SELECT} FOR UPDATE`)(own)))).toBe(CALLS);
      });

      it('keeps the snapshot for reads after the call', async () => {
        await shop.transaction(async (own) => {
          await read(own);
          await outsideLocks(() => bench.dataSource.query('UPDATE Stock SET quantity = 7'));
          await locked(() => Promise.resolve());
          expect(rowsOf(await read(own))).toEqual([{ quantity: 0 }]);
        });
      });

      if (isFenced) {
        const countAnyhow = (own: Own): Promise<unknown> =>
          showsSql ? countBy(FROM_VIEW)(own) : own.count();

        it.each(['a new key', 'a known key'])(
          'runs the calls that no holder of %s has overtaken',
          async (kind) => {
            const key = `stock:${randomUUID()}`;
            if (kind === 'a known key') await locked(() => Promise.resolve(), key);
            const twice = async (own: Own): Promise<void> => {
              await locked(() => countAnyhow(own), key);
              await locked(() => countAnyhow(own), key);
            };
            await shop.transaction((own) => read(own).then(() => twice(own)));
            expect(await quantity()).toBe(2);
            expect(await race(read, (own) => locked(() => countAnyhow(own), `${key}:race`))).toBe(1);
          },
        );

        it('refuses an overtaken read also after a call that only wrote', async () => {
          await race(read, async (own) => {
            await locked(() => Promise.resolve());
            await locked(() => countAnyhow(own));
          });
        });

        it('refuses a read that a second transaction of the last holder has overtaken', async () => {
          const [first, taken] = [gate(), gate()];
          const add = (): Promise<unknown> => shop.transaction((own) => locked(() => own.count()));
          const twice = async (): Promise<void> => {
            await add().finally(() => first.open());
            await taken.passed;
            await add();
          };
          const holder = shop.locks.run('stock:1', twice);
          await first.passed;
          const late = shop.transaction(async (own) => {
            await read(own).finally(() => taken.open());
            await holder;
            await locked(() => countAnyhow(own));
          });
          await expect(late).rejects.toThrow(REFUSAL);
          expect(await quantity()).toBe(2);
        });
      }

      if (client === 'Prisma') {
        it('undoes a whole list of $transaction if one operation fails', async () => {
          await shop.transaction(async (own) => {
            const tx = own.tx as PrismaClient;
            const list = [1, 404].map((id) => tx.stock.update({ where: { id }, data: { quantity: 9 } }));
            await expect(tx.$transaction(list)).rejects.toMatchObject({ code: 'P2025' });
          });
          expect(await quantity()).toBe(0);
        });
      }

      if (client === 'Prisma' && isFenced) {
        it('sells nothing twice by an update with a condition', async () => {
          const take = ({ tx }: Own): Promise<unknown> =>
            (tx as PrismaClient).stock.update({ where: { id: 1, quantity: 0 }, data: { quantity: 1 } });
          await race(read, (own) => locked(() => take(own)));
        });
      }

      if (client !== 'Prisma' && client !== 'TypeORM') {
        it.each(['Stock', 'union_view'])('loses no update by a stream of %s', async (table) => {
          const last = async ({ tx }: Own, from: string): Promise<number> => {
            let quantity = NaN;
            for await (const row of STREAMS[client](tx as never, from)) quantity = Number(row.quantity);
            return quantity;
          };
          const resolved = await race(
            (own) => last(own, 'Stock'),
            (own) =>
              locked(async () => own.query(`UPDATE Stock SET quantity = ${(await last(own, table)) + 1}`)),
          );
          if (table === 'Stock') expect(resolved).toBe(CALLS);
        });
      }

      if (mode === 'typeormLock') {
        it('adds no locking clause to the reads of a cart that comes first', async () => {
          const lockRows = () => outsideLocks(() => bench.dataSource.query(`${SELECT} FOR UPDATE NOWAIT`));
          const cart = (own: Own) => shop.locks.run(['a', 'b', 'c'], () => read(own).then(lockRows));
          expect(await shop.transaction(cart)).toEqual([{ quantity: 0 }]);
        });

        it.each(['/* route */ ', '-- route\n'])(
          'adds none under nested keys if each statement begins with %j',
          async (comment) => {
            const runner = (shop.manager as EntityManager).dataSource.createQueryRunner();
            const { config } = (await runner.connect()) as Connection;
            config.queryFormat = (sql: string, values: never) => comment + format(sql, values);
            const lockRows = () => outsideLocks(() => bench.dataSource.query(`${SELECT} FOR UPDATE NOWAIT`));
            const nested = (manager: EntityManager) =>
              shop.locks.run('a', () => shop.locks.run('b', () => manager.query(SELECT).then(lockRows)));
            const rows: unknown = await runner.manager.transaction(nested).finally(() => {
              config.queryFormat = undefined;
              return runner.release();
            });
            expect(rows).toEqual([{ quantity: 0 }]);
          },
        );

        it('assumes a read before the second key of a cart if the driver hides its commands', async () => {
          const runner = (shop.manager as EntityManager).dataSource.createQueryRunner();
          const connection = (await runner.connect()) as Connection;
          const hidden = new Proxy(connection, {
            get(target, name) {
              const value: unknown = name === 'addCommand' ? undefined : Reflect.get(target, name);
              return typeof value === 'function' ? (value as () => unknown).bind(target) : value;
            },
          });
          Reflect.set(runner, 'databaseConnection', hidden);
          const sell = async (manager: EntityManager) => {
            await connection.promise().query(SELECT);
            await outsideLocks(() => bench.dataSource.query('UPDATE Stock SET quantity = 100'));
            return shop.locks.run(['a', 'b'], () => rawOwn(client, manager).count());
          };
          await orConflict(runner.manager.transaction(sell)).finally(() => runner.release());
          expect(await quantity()).toBe(bench.checksSnapshots ? 100 : 101);
        });

        it("loses no update after a read on the driver's connection, beside a tracer's comments", async () => {
          const runner = (shop.manager as EntityManager).dataSource.createQueryRunner();
          const query = runner.query.bind(runner) as (sql: string, ...more: unknown[]) => Promise<unknown>;
          runner.query = ((sql: string, ...more: unknown[]) => query(`/* route */ ${sql}`, ...more)) as never;
          const sell = async (manager: EntityManager) => {
            await ((await runner.connect()) as Connection).promise().query(SELECT);
            await outsideLocks(() => bench.dataSource.query('UPDATE Stock SET quantity = 100'));
            return count(rawOwn(client, manager));
          };
          await orConflict(runner.manager.transaction(sell)).finally(() => runner.release());
          expect(await quantity()).toBe(bench.checksSnapshots ? 100 : 101);
        });

        it('keeps a call out during the holdAtLeast of an earlier transaction', async () => {
          const key = randomUUID();
          const run = () =>
            shop.transaction(() => shop.locks.run(key, () => 'ran', { holdAtLeast: '1h', waitTime: 0 }));
          expect(await run()).toBe('ran');
          await expect(run()).rejects.toMatchObject({ code: 'LOCK_BUSY' });
        });

        it("loses no update after an earlier call has read on the driver's connection", async () => {
          const readUnseen = async (): Promise<void> => {
            const connection = (await shop.manager?.dataSource.createQueryRunner().connect()) as Connection;
            await connection.promise().query(SELECT);
          };
          expect(await race(() => locked(readUnseen, `cart:${randomUUID()}`), count)).toBe(CALLS);
        });
      }

      if (client === 'TypeORM' && mode !== 'a plain lock') {
        it("loses no update after a read on the connection of the transaction's runner", async () => {
          const readUnseen = async ({ tx }: Own): Promise<unknown> =>
            // oxlint-disable-next-line no-unsafe-optional-chaining -- the manager of a transaction has a runner
            ((await (tx as EntityManager).queryRunner?.connect()) as Connection).promise().execute(SELECT);
          await race(readUnseen, count);
          await race((own) => locked(() => readUnseen(own), `cart:${randomUUID()}`), count);
        });
      }

      if (client === 'TypeORM') {
        it.each(['the transaction', 'the data source'])(
          'loses no update by a stream of %s',
          async (owner) => {
            const builder = (manager: EntityManager) =>
              manager.createQueryBuilder().select('quantity').from('simple_view', 's');
            const stream = async (manager: EntityManager): Promise<unknown[]> => {
              const rows = await builder(manager).stream();
              const closed = new Promise((resolve) => rows.once('close', resolve));
              return rows.toArray().finally(() => closed);
            };
            const countStreamed = async (own: Own): Promise<unknown> => {
              const manager = own.tx as EntityManager;
              const [row] = rowsOf(
                await stream(owner === 'the transaction' ? manager : (shop.manager ?? manager)),
              );
              return own.query(`UPDATE Stock SET quantity = ${Number(row?.['quantity']) + 1}`);
            };
            const first = ({ tx }: Own): Promise<unknown> => stream(tx as EntityManager);
            expect(await race(first, (own) => locked(() => countStreamed(own)))).toBe(CALLS);
          },
        );
      }
    });
  },
);

const SELECT = 'SELECT quantity FROM Stock';
const FROM_VIEW = 'SELECT quantity FROM union_view';

type Rows = AsyncIterable<{ readonly quantity: unknown }>;

const STREAMS = {
  Knex: (tx: Knex, table: string): Rows => tx(table).stream(),
  Kysely: (tx: Kysely<Record<string, { quantity: number }>>, table: string): Rows =>
    tx.selectFrom(table).select('quantity').stream(),
  Drizzle: (tx: MySql2Database, table: string): Rows =>
    tx
      .select()
      .from(mysqlTable(table, { quantity: int() }))
      .iterator(),
};

function rawOwn(client: ClientName, tx: unknown): Own {
  const query = (sql: string): Promise<unknown> =>
    client === 'TypeORM' ? (tx as EntityManager).query(sql) : clientOf(tx, undefined).query(tx as never, sql);
  const count = async (): Promise<unknown> =>
    query(`UPDATE Stock SET quantity = ${Number(rowsOf(await query(SELECT))[0]?.['quantity']) + 1}`);
  return { tx, query, count };
}

async function open(metadata: ModuleMetadata) {
  return (await Test.createTestingModule(metadata).compile()).init();
}

const inRedis = () => redisLock({ url: redis.url, prefix: `${randomUUID()}:` });
const defaults = { waitTime: 60_000 };

async function typeormShop(bench: LockBench, mode: Mode): Promise<Shop> {
  const dataSource = await bench.openDataSource();
  const strategy = mode === 'typeormLock' ? typeormLock() : inRedis();
  const module = await open({
    imports: [LockModule.forRoot({ strategy, defaults, transactions: typeormTransactions() })],
    providers: [{ provide: DataSource, useValue: dataSource }],
  });
  return {
    locks: module.get(LockService),
    manager: dataSource.manager,
    transaction: (work, isReadCommitted) => {
      const inside = (manager: EntityManager): Promise<unknown> => work(rawOwn('TypeORM', manager));
      return isReadCommitted
        ? dataSource.transaction('READ COMMITTED', inside)
        : dataSource.transaction(inside);
    },
    close: () => module.close().then(() => bench.clear()),
  };
}

/** Begins with the server's isolation level unless the options name one. */
const KYSELY: TransactionalAdapter<Kysely<object>, Kysely<object>, { isolationLevel?: IsolationLevel }> = {
  connectionToken: 'CLIENT',
  optionsFactory: (kysely) => ({
    getFallbackInstance: () => kysely,
    wrapWithTransaction: ({ isolationLevel }, work, setTx) =>
      (isolationLevel
        ? kysely.transaction().setIsolationLevel(isolationLevel)
        : kysely.transaction()
      ).execute((tx) => {
        setTx(tx);
        return work();
      }),
  }),
};

async function clsShop(bench: LockBench, client: keyof typeof DATA_LAYERS, mode: Mode): Promise<Shop> {
  const layer = DATA_LAYERS[client](bench.server.url);
  @Module({ providers: [{ provide: 'CLIENT', useValue: layer.client }], exports: ['CLIENT'] })
  class ClientModule {}
  const adapter = client === 'Kysely' ? KYSELY : layer.adapter;
  const transactions = mode === 'a plain lock, and no transactions' ? undefined : clsTransactions();
  const module = await open({
    imports: [
      ClsModule.forRoot({ plugins: [new ClsPluginTransactional({ imports: [ClientModule], adapter })] }),
      LockModule.forRoot({ strategy: inRedis(), defaults, transactions }),
    ],
  });
  const host = module.get<TransactionHost<TransactionalAdapter<unknown, unknown, object>>>(TransactionHost);
  const { readCommitted } = clientOf(layer.client, undefined);
  return {
    locks: module.get(LockService),
    transaction: (work, isReadCommitted) =>
      host.withTransaction({ ...(isReadCommitted && readCommitted), timeout: 60_000, maxWait: 60_000 }, () =>
        work({ ...rawOwn(client, host.tx), count: () => layer.count(host.tx) }),
      ),
    close: () => module.close().then(() => layer.close()),
  };
}
