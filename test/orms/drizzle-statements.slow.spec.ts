/** The ways of Drizzle to send a statement besides `execute()` on the injected client. */
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { Logger } from '@nestjs/common';
import { gt, sql } from 'drizzle-orm';
import { int, mysqlTable, withReplicas as withMysqlReplicas } from 'drizzle-orm/mysql-core';
import type { MySql2Database } from 'drizzle-orm/mysql2';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import { migrate } from 'drizzle-orm/node-postgres/migrator';
import { integer, pgTable, withReplicas } from 'drizzle-orm/pg-core';
import { outsideLocks } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { INJECTED, injectedOn } from '../support/orms/injected-clients';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

const PG_STOCK = pgTable('Stock', { id: integer(), quantity: integer() });
const MYSQL_STOCK = mysqlTable('Stock', { id: int(), quantity: int() });
const DECLINED = new Error('declined');

describeOnDatabases('a statement', (bench, isPostgres) => {
  const stock = isPostgres ? PG_STOCK : (MYSQL_STOCK as never);
  const cleanUps: (() => Promise<unknown>)[] = [];
  beforeEach(() => createStock(bench));
  afterEach(async () => {
    jest.restoreAllMocks();
    for (const each of cleanUps.splice(0).reverse()) await each();
  });

  describe.each(injectedOn(isPostgres).filter((name) => name.includes('Drizzle')))('of %s', (name) => {
    function open(url = bench.server.url) {
      const orm = INJECTED[name](url);
      cleanUps.push(() => orm.close());
      return orm.client as NodePgDatabase;
    }

    async function start(db: object, reports?: object) {
      const transactions = drizzleTransactions('CLIENT', reports && { dataSources: { reports: 'REPORTS' } });
      const providers = [
        { provide: 'CLIENT', useValue: db },
        { provide: 'REPORTS', useValue: reports ?? {} },
      ];
      const app = await startWithOrm({ transactions }, { providers });
      cleanUps.push(() => app.module.close());
      const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
      const locked = (work: () => unknown, transaction: boolean | string = true) =>
        app.locks.run(`key:${transaction}`, async () => await work(), { transaction });
      return { ...app, locked, warnings: () => warn.mock.calls.map(([line]) => String(line)) };
    }

    const update = (db: Pick<NodePgDatabase, 'update'>) => db.update(stock).set({ quantity: 7 });

    it.each<[string, (db: NodePgDatabase) => unknown]>([
      ['a query', update],
      ['raw SQL', (db) => db.execute(sql`UPDATE ${stock} SET quantity = 7`)],
      ['SQL after a comment', (db) => db.execute(sql`/* select */ UPDATE ${stock} SET quantity = 7`)],
      ['a transaction', (db) => db.transaction((tx) => update(tx))],
      ['a savepoint', (db) => db.transaction((tx) => tx.transaction((inner) => update(inner)))],
      ['a query after one in outsideLocks()', (db) => outsideLocks(() => update(db)).then(() => update(db))],
    ])('of a second client outlives the rollback, by %s', async (_, write) => {
      const url = new URL(bench.server.url);
      if (isPostgres) url.searchParams.set('application_name', 'second');
      const second = open(url.href);
      const { locked } = await start(open());
      const failing = locked(() => Promise.resolve(write(second)).then(() => Promise.reject(DECLINED)));
      await expect(failing).rejects.toThrow(DECLINED);
      expect(await quantityOf(bench)).toBe(7);
    });

    it('joins or is refused if it was prepared before the start', async () => {
      const db = open();
      const early = update(db).prepare('early');
      const { locked, warnings } = await start(db);
      // Drizzle 1.0 hides the pool of a statement.
      await expect(locked(() => early.execute().then(() => Promise.reject(DECLINED)))).rejects.toThrow(
        'client' in early ? DECLINED : 'prepare statements on first use',
      );
      expect([await quantityOf(bench), warnings()]).toEqual([0, []]);
    });

    describe('that only reads, and was prepared before the start', () => {
      type Read = { execute(): Promise<{ quantity: number | null }[]> };
      const prepareRead = (db: NodePgDatabase): Read => db.select().from(stock).prepare('read');
      const quantityBy = async (read: Read) => Number((await read.execute())[0].quantity);
      const addOne = async (db: NodePgDatabase, read: Read) =>
        db.update(stock).set({ quantity: (await quantityBy(read)) + 1 });

      /** The call must add two. With Drizzle 1.0, which hides the pool of a statement, it must store nothing. */
      async function expectRightOrRefused(early: object, call: Promise<unknown>): Promise<void> {
        const outcome = await call.then(() => 'stored', String);
        expect([outcome, await quantityOf(bench)]).toEqual(
          'client' in early ? ['stored', 2] : [expect.stringContaining('when you first use it'), 0],
        );
      }

      type Wrap = (db: NodePgDatabase, work: () => Promise<unknown>) => Promise<unknown>;
      const directly: Wrap = (_db, work) => work();
      const inSavepoint: Wrap = (db, work) => db.transaction(work);

      it.each<[string, Wrap, Wrap]>([
        ['a write', directly, directly],
        ['a write in a savepoint', inSavepoint, directly],
        ['a write around its savepoint', directly, inSavepoint],
        ['a write, if its error is caught', directly, (_db, work) => work().catch(() => undefined)],
      ])('never misses %s', async (_, first, second) => {
        const db = open();
        const early = prepareRead(db);
        const { locked } = await start(db);
        const call = locked(async () => {
          for (const wrap of [first, second]) await wrap(db, () => addOne(db, early));
        });
        await expectRightOrRefused(early, call);
      });

      it("never misses the write of an earlier call in the application's transaction", async () => {
        const db = open();
        const early = prepareRead(db);
        const { locked } = await start(db);
        const add = () => locked(() => addOne(db, early));
        await expectRightOrRefused(
          early,
          db.transaction(() => add().then(add)),
        );
      });

      it('never misses a write on a replica', async () => {
        const replica = open();
        const db = (isPostgres ? withReplicas : (withMysqlReplicas as never))(open(), [replica]);
        const early = prepareRead(db);
        const { locked } = await start(db);
        await expectRightOrRefused(
          early,
          locked(() => addOne(db, early).then(() => addOne(db, early))),
        );
      });

      if (!isPostgres)
        it('never misses a write by iterator()', async () => {
          const db = open();
          const early = (db as unknown as MySql2Database).select().from(MYSQL_STOCK).prepare();
          const read = { execute: () => Array.fromAsync(early.iterator()) };
          const { locked } = await start(db);
          await expectRightOrRefused(
            early,
            locked(() => addOne(db, read).then(() => addOne(db, read))),
          );
        });

      it('runs wherever it can miss no write', async () => {
        const [db, second] = [open(), open()];
        const [early, ofSecond] = [prepareRead(db), prepareRead(second)];
        const { locked } = await start(db);
        const seen = [await quantityBy(early)];
        await locked(async () => {
          seen.push(await quantityBy(early));
          await db
            .transaction((tx) => update(tx).then(() => Promise.reject(DECLINED)))
            .catch(() => undefined);
          seen.push(await quantityBy(early));
          await update(db);
          seen.push(await outsideLocks(() => quantityBy(early)), await quantityBy(ofSecond));
        });
        await locked(() => addOne(db, early).then(() => addOne(db, early)), false);
        expect([...seen, await quantityBy(early)]).toEqual([0, 0, 0, 0, 0, 9]);
      });

      it('sees the write once it is prepared on first use, as the error advises', async () => {
        const db = open();
        const { locked } = await start(db);
        let read: Read | undefined;
        const add = () => addOne(db, (read ??= prepareRead(db)));
        for (let call = 0; call < 2; call += 1) await locked(() => add().then(add));
        expect(await quantityOf(bench)).toBe(4);
      });
    });

    if (isPostgres) {
      it('joins by all() as by execute(), and is refused after the rollback', async () => {
        const db = open();
        type Statement = { all?(): Promise<unknown>; execute(): Promise<unknown> };
        const send = (statement: Statement) => statement.all?.() ?? statement.execute();
        const early = update(db).prepare('early');
        const { locked } = await start(db);
        for (const statement of [update(db).prepare('later'), ...('client' in early ? [early] : [])]) {
          const ended = gate();
          let late: Promise<unknown> | undefined;
          const failing = async () => {
            await send(statement);
            late = ended.passed.then(() => send(statement));
            throw DECLINED;
          };
          await expect(locked(failing)).rejects.toBe(DECLINED);
          ended.open();
          await expect(late).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
          expect(await quantityOf(bench)).toBe(0);
        }
      });

      it('lets migrate() see the table that it has created', async () => {
        const migrationsFolder = mkdtempSync(join(tmpdir(), 'migrations-'));
        cleanUps.push(() => Promise.resolve(rmSync(migrationsFolder, { recursive: true })));
        const db = open();
        // Drizzle 1.0 has a folder per migration, and no journal.
        const hasJournal = '_' in db && !('relations' in db._);
        const [folder, file] = hasJournal
          ? ['meta', 'a.sql']
          : ['20260101000000_a', '20260101000000_a/migration.sql'];
        mkdirSync(join(migrationsFolder, folder));
        writeFileSync(join(migrationsFolder, file), 'UPDATE "Stock" SET quantity = 7');
        if (hasJournal)
          writeFileSync(join(migrationsFolder, 'meta/_journal.json'), '{"entries":[{"when":1,"tag":"a"}]}');
        const { locked } = await start(db);
        await locked(() => migrate(db, { migrationsFolder, migrationsSchema: `of_${name.length}` }));
        expect(await quantityOf(bench)).toBe(7);
      });
      return;
    }

    const fill = () =>
      bench.dataSource.query(
        `INSERT INTO Stock VALUES ${Array.from({ length: 20_000 }, (_, id) => `(${id + 2}, 0)`).join()}`,
      );

    it.each(['break', 'throw'])('frees the lock after a %s in a loop over iterator()', async (way) => {
      await fill();
      const db = open();
      const select = () => (db as unknown as MySql2Database).select().from(MYSQL_STOCK);
      const early = select().prepare();
      const { locked, isHeld } = await start(db);
      for (const statement of [select(), early]) {
        const work = async () => {
          for await (const row of statement.iterator()) {
            if (way === 'throw') throw DECLINED;
            if (row.id === 2) break;
          }
          await update(db).where(sql`id = 1`);
        };
        const result = await locked(work).catch((error: unknown) => error);
        expect([result, isHeld('key:true')]).toEqual([way === 'throw' ? DECLINED : undefined, false]);
      }
      expect(await quantityOf(bench)).toBe(way === 'throw' ? 0 : 7);
    });

    it('may write between the pages of a long result', async () => {
      await fill();
      const db = open();
      const { locked } = await start(db);
      const pageAfter = (id: number) =>
        db.select().from(stock).where(gt(stock.id, id)).orderBy(stock.id).limit(5_000);
      await locked(async () => {
        for (let page = await pageAfter(0); page.length > 0; page = await pageAfter(Number(page.at(-1)?.id)))
          await db
            .update(stock)
            .set({ quantity: sql`quantity + 1` })
            .where(sql`id = 1`);
      });
      expect(await quantityOf(bench)).toBe(5);
    });
  });
});
