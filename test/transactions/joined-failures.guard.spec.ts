/** A caught error of a query that has joined the application's transaction only because of a lock. */
import { Sequelize } from 'sequelize';
import type { EntityManager } from 'typeorm';
import { later } from '../contract/transactions/application-bench';
import { MethodsWithManager, startApplication, type Application } from '../programs/applications';
import { createStock } from '../support/orms/orm-application';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';

const bench = new LockBench();

const ROLLED_BACK = /was rolled back at its COMMIT/;

beforeAll(async () => {
  await bench.open(anyPostgres);
  await createStock(bench);
  await bench.dataSource.query(
    `CREATE FUNCTION restock(n int) RETURNS int AS 'INSERT INTO "Stock" VALUES (n, 0) RETURNING id' LANGUAGE sql`,
  );
});
afterAll(() => bench.close());

describe.each(['TypeORM', 'injected Prisma', 'injected Drizzle', 'Sequelize'] as const)(
  'with %s',
  (client) => {
    let app: Application;

    beforeAll(async () => {
      app = await startApplication(
        { strategy: 'memoryLock', client },
        { database: bench.server.url, redis: '' },
      );
    });
    beforeEach(() => createStock(bench));
    afterAll(() => app.close());

    const add = (id: number, tx?: EntityManager) => app.query(`INSERT INTO "Stock" VALUES (${id}, 0)`, tx);
    const duplicate = (tx?: EntityManager) => add(1, tx).catch(() => undefined);
    const locked = (work: () => Promise<unknown>) =>
      app.module.get(MethodsWithManager).plain('stock', undefined as never, work);
    const ids = async () => (await app.rows('SELECT id FROM "Stock" ORDER BY id')).map(({ id }) => id);

    it('rejects each rollback with the locked method and the cure', async () => {
      const ends = [
        await app.transaction((tx) => locked(() => add(2, tx).then(() => duplicate()))).catch(String),
        await app.transaction((tx) => locked(() => add(2, tx)).then(() => duplicate())).catch(String),
      ];
      const error: unknown = expect.stringMatching(
        /MethodsWithManager.plain was rolled back .*duplicate key.*rule 5/,
      );
      expect([await ids(), ends]).toEqual([[1], [error, error]]);
    });

    it('rejects although the refusal of a later query is caught too', async () => {
      const ending = app.transaction(async (tx) => {
        await locked(() => add(2, tx).then(() => duplicate()));
        await add(3, tx).catch(() => undefined);
      });
      await expect(ending).rejects.toThrow(ROLLED_BACK);
      expect(await ids()).toEqual([1]);
    });

    it('rejects if the only lost write is that of a function', async () => {
      const ending = app.transaction(async (tx) => {
        await locked(() => app.query('SELECT restock(id + 1) FROM "Stock"', tx));
        await locked(() => outcome(app.query('SELECT 1 / quantity FROM "Stock"')));
      });
      await expect(ending).rejects.toThrow(ROLLED_BACK);
      expect(await ids()).toEqual([1]);
    });

    it.each([1, 50_000])(
      'rejects if a function has written once and then fails, after a read of %i bytes',
      async (length) => {
        const fresh = await startApplication(app.setup, { database: bench.server.url, redis: '' });
        const restock = (step: number) => `SELECT restock(id + ${step}) FROM "Stock" WHERE id = 1`;
        const ending = fresh
          .transaction(async (tx) => {
            await fresh.query(`SELECT 1 WHERE 'a' IN ('${'a'.repeat(length)}')`, tx);
            await fresh.locks.run('stock', () => fresh.query(restock(1), tx));
            await fresh.locks.run('stock', () => outcome(fresh.query(restock(0))));
          })
          .finally(() => fresh.close());
        await expect(ending).rejects.toThrow(ROLLED_BACK);
        expect(await ids()).toEqual([1]);
      },
    );

    it('resolves if the transaction has only read and set a tenant', async () => {
      await app.transaction(async (tx) => {
        await app.query("SET LOCAL app.tenant = 'a'", tx);
        await app.query("SELECT set_config('app.tenant', 'a', true)", tx);
        await app.query('SELECT count(*) FROM "Stock"', tx);
        await app.query('SELECT id FROM "Stock" FOR UPDATE', tx);
        await locked(() => duplicate());
      });
      expect(await ids()).toEqual([1]);
    });

    it('resolves as without a lock if its own handle has aborted it', async () => {
      await app.transaction(async (tx) => {
        await locked(() => add(2, tx));
        await app.transaction(() => add(1), tx).catch(() => undefined);
        await locked(() => duplicate(tx).then(() => duplicate()));
      });
      expect(await ids()).toEqual([1]);
    });

    it('stores the writes with either cure', async () => {
      await locked(() => app.transaction((tx) => add(2, tx).then(() => duplicate())));
      await app.transaction(async (tx) => {
        await locked(() => add(3, tx));
        await locked(() => app.transaction((inner) => add(1, inner), tx).catch(() => undefined));
        await locked(() => app.transaction(() => add(1), tx).catch(() => undefined));
      });
      expect(await ids()).toEqual([1, 2, 3]);
    });

    if (client === 'Sequelize') {
      it('rejects after findOrCreate(), and a later error of the client', async () => {
        const sequelize = app.module.get(Sequelize);
        const ending = sequelize.transaction(async (transaction) => {
          await add(2, transaction as never);
          await locked(() => outcome(sequelize.model('Stock').findOrCreate({ where: { id: 3 } })));
          await outcome(sequelize.query('SELECT :missing', { replacements: {}, transaction }));
        });
        await expect(ending).rejects.toThrow(ROLLED_BACK);
        expect(await ids()).toEqual([1]);
      });

      it('commits with a role that may not list the functions', async () => {
        bench.needsOwnServer();
        await bench.dataSource.query(
          'CREATE ROLE clerk; GRANT ALL ON "Stock" TO clerk; REVOKE SELECT ON pg_proc FROM PUBLIC',
        );
        const fresh = await startApplication(app.setup, { database: bench.server.url, redis: '' });
        await fresh
          .transaction(async (tx) => {
            await fresh.query('SET LOCAL ROLE clerk', tx);
            await fresh.query('SELECT count(*) FROM "Stock"', tx);
            await fresh.locks.run('stock', () => fresh.query('INSERT INTO "Stock" VALUES (2, 0)'));
          })
          .finally(() => fresh.close());
        expect(await ids()).toEqual([1, 2]);
      });
    }

    if (client !== 'TypeORM')
      it('refuses un-awaited work that comes after the rollback', async () => {
        let write!: () => Promise<string>;
        const ending = app.transaction(async (tx) => {
          await locked(() => add(2, tx).then(() => duplicate()));
          write = later(() => add(3));
        });
        await expect(ending).rejects.toThrow(ROLLED_BACK);
        expect([await write(), await ids()]).toEqual([expect.stringContaining('rolled back'), [1]]);
      });
  },
);
