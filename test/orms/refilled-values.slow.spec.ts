/** A caller may refill the values of a query that still waits for its call's connection. */
import { sql } from 'drizzle-orm';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import { Sequelize } from 'sequelize';
import { startApplication, type Application, type Setup } from '../programs/applications';
import { createStock } from '../support/orms/orm-application';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();
const values = { id: 0 };
const data: { id: number; quantity: number }[] = [];

beforeAll(() => bench.open(anyPostgres));
afterAll(() => bench.close());

it.each<[string, Setup['client'], (app: Application) => Promise<unknown>]>([
  [
    'replacements',
    'Sequelize',
    ({ module }) =>
      module.get(Sequelize).query('INSERT INTO "Stock" VALUES (:id, 0)', { replacements: values }),
  ],
  [
    'bind',
    'Sequelize',
    ({ module }) => module.get(Sequelize).query('INSERT INTO "Stock" VALUES ($id, 0)', { bind: values }),
  ],
  [
    'data',
    'injected Prisma',
    ({ module }) => module.get<PrismaClient>('CLIENT').stock.createMany({ data }).then(),
  ],
  [
    'placeholders',
    'injected Drizzle',
    ({ module }) =>
      module
        .get<NodePgDatabase>('CLIENT')
        .insert(pgTable('Stock', { id: integer(), quantity: integer() }))
        .values({ id: sql.placeholder('id'), quantity: 0 })
        .execute(values),
  ],
])('stores each row of the refilled %s with %s', async (_name, client, insert) => {
  await createStock(bench);
  const app = await startApplication(
    { strategy: 'memoryLock', client },
    { database: bench.server.url, redis: '' },
  );
  const refill = (id: number) => {
    values.id = id;
    data[0] = { id, quantity: 0 };
    return insert(app);
  };
  await app.locks
    .run('stock', () => Promise.all([2, 3, 4].map(refill)), { transaction: true })
    .finally(() => app.close());
  expect(await bench.dataSource.query('SELECT id FROM "Stock"')).toHaveLength(4);
});
