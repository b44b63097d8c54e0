/** Under a lock in an old snapshot, MariaDB and MySQL read with a locking clause. It must not make a valid read fail. */
import { Logger } from '@nestjs/common';
import { TransactionHost } from '@nestjs-cls/transactional';
import type { ControlledTransaction } from 'kysely';
import { outsideLocks } from 'nestjs-distributed-lock';
import { DataSource, type EntityManager } from 'typeorm';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { DATABASES, LockBench, orConflict } from '../support/typeorm/lock-bench';
import { setupsOn, startApplication, type Application } from '../programs/applications';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const IDS = "JSON_TABLE('[1]', '$[*]' COLUMNS (id INT PATH '$')) j";

describe.each(DATABASES.filter(({ database }) => database !== 'PostgreSQL'))(
  'a locked read in an old snapshot of $database',
  ({ start }) => {
    let bench: LockBench;
    let app: Application;
    let warn: jest.SpyInstance;

    beforeAll(async () => {
      bench = await LockBench.open(start);
      await bench.dataSource.query('CREATE TABLE Stock (id int PRIMARY KEY, quantity int NOT NULL)');
      warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    });
    afterAll(() => bench.close());

    /**
     * Reads under a lock, after another holder has changed the quantity from 0 to 1. A server that checks snapshots refuses a read
     * whose clause reaches that row.
     */
    async function readLate<T>(read: (manager?: EntityManager) => Promise<T>) {
      await bench.dataSource.query('REPLACE INTO Stock VALUES (1, 0)');
      const reading = app.repeatableRead(async (manager) => {
        await app.rows('SELECT quantity FROM Stock', manager);
        await outsideLocks(() => bench.dataSource.query('UPDATE Stock SET quantity = 1'));
        return app.locks.run('stock:1', () => read(manager));
      });
      return orConflict(reading);
    }

    const setups = setupsOn(false).filter(
      ({ strategy, client }) => strategy !== 'memoryLock' && client !== 'Prisma',
    );

    describe.each(setups)('with $strategy and $client', (setup) => {
      beforeAll(
        async () => (app = await startApplication(setup, { database: bench.server.url, redis: redis.url })),
      );
      afterAll(() => app.close());

      it.each([
        `SELECT s.quantity FROM Stock s JOIN ${IDS} ON j.id = s.id`,
        `SELECT quantity FROM (\`Stock\` AS \`the stock\` JOIN ${IDS} USING (id))`,
        `SELECT quantity FROM Stock WHERE id IN (SELECT id FROM ${IDS})`,
        `SELECT id AS quantity FROM ${IDS} WHERE EXISTS (SELECT 1 FROM Stock WHERE quantity = 1)`,
        "SELECT DISTINCT quantity FROM Stock, information_schema.tables WHERE table_name = 'Stock'",
        `SELECT quantity FROM Stock UNION SELECT id FROM ${IDS}`,
      ])('gets the newest rows by %s', async (sql) => {
        const quantities = readLate(async (manager) =>
          (await app.rows(sql, manager)).map(({ quantity }) => Number(quantity)),
        );
        expect(await quantities).toEqual(bench.unlessChecked([1]));
      });

      it('keeps the error of a read that is wrong itself', async () => {
        const error: unknown = await readLate((manager) =>
          app.rows(`SELECT nothing FROM ${IDS}`, manager),
        ).catch((thrown: unknown) => thrown);
        expect(`${String(error)} ${String((error as Error).cause)}`).toContain('Unknown column');
      });

      it('logs that such reads can deadlock, and names READ COMMITTED', async () => {
        await readLate(() => Promise.resolve());
        expect(warn).toHaveBeenCalledWith(
          expect.stringMatching(/can deadlock.*rolls back.*charged.*READ COMMITTED/),
        );
      });

      if (setup.client === 'TypeORM') {
        it('looks at the schema, and streams from JSON_TABLE with a parameter', async () => {
          const seen = readLate(async (manager) => {
            const runner = manager?.queryRunner;
            const sql = `SELECT s.quantity FROM Stock s JOIN ${IDS.replace("'[1]'", '?')} ON j.id = s.id`;
            return [await runner?.hasTable('Stock'), await (await runner?.stream(sql, ['[1]']))?.toArray()];
          });
          expect(await seen).toEqual(bench.unlessChecked([true, [{ quantity: 1 }]]));
        });
      }

      if (setup.client === 'TypeORM' && setup.strategy === 'redisLock') {
        it('opens two streams at once', async () => {
          const read = async (manager?: EntityManager) =>
            (await manager?.queryRunner?.stream('SELECT quantity FROM Stock'))?.toArray();
          expect(await readLate((manager) => Promise.all([read(manager), read(manager)]))).toEqual(
            bench.unlessChecked(Array(2).fill([{ quantity: 1 }])),
          );
        });

        it('asks about no value of a long list', async () => {
          const sent: string[] = [];
          const { subscribers } = app.module.get(DataSource);
          subscribers.push({ beforeQuery: ({ query }) => void sent.push(query) });
          const ids = IDS.replace('[1]', JSON.stringify(Array.from({ length: 500 }, (_, index) => index)));
          await readLate((manager) =>
            app.rows(`SELECT quantity FROM Stock s JOIN ${ids} USING (id)`, manager),
          ).finally(() => subscribers.pop());
          expect(sent.length).toBeLessThan(50);
        });
      }

      if (setup.client === 'Kysely by hand') {
        type Tx = ControlledTransaction<{ Stock: { quantity: number } }>;
        const tx = () => app.module.get(TransactionHost).tx as Tx;

        it.each<[string, () => Promise<unknown>]>([
          ['savepoint()', () => tx().savepoint('a').execute()],
          ['withTables()', () => Promise.resolve(tx().withTables())],
          ['withoutPlugins()', () => Promise.resolve(tx().withoutPlugins())],
        ])('gets the newest rows through the copy of %s', async (_, copy) => {
          const rows = readLate(async () =>
            ((await copy()) as Tx).selectFrom('Stock').select('quantity').execute(),
          );
          expect(await rows).toEqual(bench.unlessChecked([{ quantity: 1 }]));
        });

        it.each(['commit', 'rollback'] as const)('refuses %s() in a transactional call', async (end) => {
          const call = app.locks.run('cart', () => tx()[end]().execute(), { transaction: true });
          await expect(call).rejects.toThrow('was not sent');
        });
      }
    });
  },
);
