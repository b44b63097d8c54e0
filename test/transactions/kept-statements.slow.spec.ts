/** A long transaction, such as an export, must not keep its finished statements in memory. */
import { randomUUID } from 'node:crypto';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import { DataSource, type EntityManager } from 'typeorm';
import { tableWrittenBy } from '../../libs/lock/src/sql/sql-text-analysis';
import { startApplication, type Application } from '../programs/applications';
import { createStock } from '../support/orms/orm-application';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

setFlagsFromString('--expose-gc');
const gc = runInNewContext('gc') as () => void;
const heapSize = () => nextTurn().then(() => (gc(), process.memoryUsage().heapUsed));

const STATEMENTS = 25;
/** Half of their size. */
const MAX_KEPT_BYTES = 2_500_000;
const PADDING = ' '.repeat(1_000);
/** About 200 kB, which differ each time. */
const values = () => Array.from({ length: 200 }, () => `'${randomUUID()} (${PADDING})'`).join();

type Work = (manager?: EntityManager) => Promise<number>;

const PLACES: Record<string, (app: Application, work: Work) => Promise<number>> = {
  'a transaction without a lock': (app, work) => app.transaction(work),
  'a locked call in a transaction': (app, work) =>
    app.transaction((manager) => app.locks.run('export', () => work(manager))),
  'a transactional call': (app, work) => app.locks.run('export', () => work(), { transaction: true }),
  'a savepoint of a transactional call': (app, work) =>
    app.locks.run('export', () => app.transaction(work), { transaction: true }),
};

const bench = new LockBench();

beforeAll(() => bench.open(anyPostgres).then(() => createStock(bench)));
afterAll(() => bench.close());

// Prisma keeps the texts itself, in its cache of query plans.
describe.each(['TypeORM', 'Sequelize', 'MikroORM', 'injected Drizzle', 'Knex', 'Kysely'] as const)(
  'with %s',
  (client) => {
    let app: Application;

    beforeAll(async () => {
      app = await startApplication(
        { strategy: 'memoryLock', client },
        { database: bench.server.url, redis: '' },
      );
    });
    afterAll(() => app.close());

    it.each(Object.entries(PLACES))('%s keeps no finished read or write', async (_name, place) => {
      const kept = await place(app, async (manager) => {
        const send = async (start: string) =>
          void (await app.query(`${start} WHERE id::text IN (${values()}) AND id < ${Date.now()}`, manager));
        const read = () => send('SELECT id AS "identifier_of_stock" FROM "Stock"');
        await read();
        const before = await heapSize();
        for (let count = 0; count < STATEMENTS; count += 1) await read();
        for (let count = 0; count < STATEMENTS; count += 1) await send('UPDATE "Stock" SET quantity = 1');
        return (await heapSize()) - before;
      });
      expect(kept).toBeLessThan(MAX_KEPT_BYTES);
    });
  },
);

it("TypeORM's query runner in a transactional call keeps no finished read", async () => {
  const app = await startApplication(
    { strategy: 'memoryLock', client: 'TypeORM' },
    { database: bench.server.url, redis: '' },
  );
  const kept = await PLACES['a transactional call'](app, async () => {
    const runner = app.module.get(DataSource).createQueryRunner();
    const before = await heapSize();
    for (let count = 0; count < STATEMENTS; count += 1)
      await runner.query(`SELECT id FROM "Stock" WHERE id::text IN (${values()})`);
    const after = await heapSize();
    await runner.release();
    return after - before;
  }).finally(() => app.close());
  expect(kept).toBeLessThan(MAX_KEPT_BYTES);
});

it("the name of a written table doesn't keep its statement", async () => {
  const before = await heapSize();
  const tables = Array.from({ length: STATEMENTS }, () =>
    tableWrittenBy(`UPDATE stock_movements SET ${values()}`),
  );
  expect((await heapSize()) - before).toBeLessThan(MAX_KEPT_BYTES);
  expect(tables).toContain('stock_movements');
});
