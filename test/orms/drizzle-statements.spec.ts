/** The ways of Drizzle to send a statement besides `execute()` on the injected client. */
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { Logger } from '@nestjs/common';
import { gt, sql } from 'drizzle-orm';
import { int, mysqlTable } from 'drizzle-orm/mysql-core';
import type { MySql2Database } from 'drizzle-orm/mysql2';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import { migrate } from 'drizzle-orm/node-postgres/migrator';
import { integer, pgTable, withReplicas } from 'drizzle-orm/pg-core';
import { afterCommit, outsideLocks } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { gate } from '../../libs/lock/src/testing/strategy-contract/checks';
import { INJECTED, injectedOn } from '../support/orms/injected-clients';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import { sharedMariadb, sharedPostgres } from '../support/servers/shared-server';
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
    const ONE_WARNING = [expect.stringContaining('through a second Drizzle client')];

    it.each<[string, (db: NodePgDatabase) => unknown]>([
      ['a query', update],
      ['raw SQL', (db) => db.execute(sql`UPDATE ${stock} SET quantity = 7`)],
      ['SQL after a comment', (db) => db.execute(sql`/* select */ UPDATE ${stock} SET quantity = 7`)],
      ['a transaction', (db) => db.transaction((tx) => update(tx))],
      ['a savepoint', (db) => db.transaction((tx) => tx.transaction((inner) => update(inner)))],
      ['a query after one in outsideLocks()', (db) => outsideLocks(() => update(db)).then(() => update(db))],
    ])('gets one warning if a second client writes by %s', async (_, write) => {
      const url = new URL(bench.server.url);
      if (isPostgres) url.searchParams.set('application_name', 'second');
      const second = open(url.href);
      const { locked, warnings } = await start(open());
      for (let count = 0; count < 2; count += 1) await locked(() => write(second));
      expect([warnings(), await quantityOf(bench)]).toEqual([ONE_WARNING, 7]);
    });

    it.each(['execute', 'all'])(
      'gets one warning by %s() of a second client’s kept statement',
      async (method) => {
        const second = open();
        const { locked, warnings } = await start(open());
        const kept = update(second).prepare('kept') as unknown as Record<string, () => unknown>;
        await locked(() => kept[method in kept ? method : 'execute']());
        expect(warnings()).toEqual(ONE_WARNING);
      },
    );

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

    it('gets no warning if it reads, or has left the call', async () => {
      const second = open();
      const { locked, warnings } = await start(open());
      const written = gate();
      await update(second);
      await locked(() => update(second), false);
      await locked(async () => {
        await second.select().from(stock);
        await second.execute(isPostgres ? 'SET search_path = public' : 'SET @tenant = 1');
        await second.transaction((tx) => tx.select().from(stock), { isolationLevel: 'read committed' });
        await outsideLocks(() => update(second));
        await outsideLocks(() => second.transaction((tx) => update(tx)));
        afterCommit(() => update(second).then(written.open));
      });
      await written.passed;
      expect(warnings()).toEqual([]);
    });

    if (isPostgres)
      it('gets the warning if a write follows a SELECT in one text', async () => {
        const second = open();
        const { locked, warnings } = await start(open());
        await locked(() => second.execute(sql`select 1; UPDATE ${stock} SET quantity = 7`));
        expect(warnings()).toHaveLength(1);
      });

    it('gets no warning if it selects from a function', async () => {
      const second = open();
      const { locked, warnings } = await start(open());
      const call = isPostgres ? "set_config('app.tenant', 'acme', true)" : 'abs(1)';
      for (const text of [`select ${call}`, `/* traced */ SELECT ${call}`])
        await locked(() => second.transaction((tx) => tx.execute(sql.raw(text))));
      expect(warnings()).toEqual([]);
    });

    it('gets no warning if it joins, also beside a named client', async () => {
      const [db, reports] = [open(), open()];
      const { locked, warnings } = await start(db, reports);
      await locked(() => db.transaction((tx) => update(tx).then(() => update(db))));
      await locked(() => locked(() => update(db), 'reports'));
      expect(warnings()).toEqual([]);
    });

    it('gets no warning if it writes to another database', async () => {
      const server = await (isPostgres ? sharedPostgres() : sharedMariadb());
      cleanUps.push(() => server.stop());
      const other = open(server.url);
      await other.execute(sql`CREATE TABLE ${stock} (id int, quantity int)`);
      const early = update(other).prepare('early');
      const { locked, warnings } = await start(open());
      await locked(() =>
        Promise.all([update(other), early.execute(), other.transaction((tx) => update(tx))]),
      );
      expect(warnings()).toEqual([]);
    });

    if (isPostgres) {
      it('gets no warning if it writes to another database of the same server', async () => {
        const other = open(Object.assign(new URL(bench.server.url), { pathname: '/template1' }).href);
        const { locked, warnings } = await start(open());
        await locked(() => other.execute('CREATE TEMPORARY TABLE note (id int)'));
        expect(warnings()).toEqual([]);
      });

      it('gets no warning with replicas', async () => {
        const db = withReplicas(open(), [open()]);
        const { locked, warnings } = await start(db);
        await locked(() => update(db).then(() => db.select().from(stock)));
        expect(warnings()).toEqual([]);
      });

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
