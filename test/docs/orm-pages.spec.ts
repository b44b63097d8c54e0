import { MikroORM } from '@mikro-orm/core';
import { ConflictException, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { dataLayerTransactions, type DataLayer } from 'nestjs-distributed-lock';
import { describeDataLayer } from 'nestjs-distributed-lock/testing';
import { lockTableMigration, type SequelizeMigration } from 'nestjs-distributed-lock/sequelize';
import { mikroOrmOptions, openSequelize } from '../support/orms/orms';
import { sharedPostgres, sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { blocksOf, loaderOf, snippetsOf } from './page';

describe('the pages of data layers', () => {
  let postgres: SharedServer;
  let redis: SharedServer;
  const environment = { ...process.env };

  beforeEach(async () => {
    [postgres, redis] = [await sharedPostgres(), await sharedRedis()];
    Object.assign(process.env, { DATABASE_URL: postgres.url, REDIS_URL: redis.url });
  });
  afterEach(async () => {
    process.env = { ...environment };
    await Promise.all([postgres.stop(), redis.stop()]);
  });

  /** Each creates the lock table as its page says. */
  const MIGRATIONS = {
    'docs/orms/mikro-orm.md': async () => {
      const orm = await MikroORM.init(mikroOrmOptions(postgres.url));
      await orm.schema.updateSchema().finally(() => orm.close());
    },
    'docs/own-data-layer.md': async () => {
      const sequelize = openSequelize(postgres.url);
      await lockTableMigration.up(sequelize).finally(() => sequelize.close());
    },
    'docs/orms/sequelize.md': async () => {
      const file = { exports: undefined as unknown as SequelizeMigration };
      // eslint-disable-next-line @typescript-eslint/no-implied-eval -- the code is a page of ours
      const run = new Function('module', 'require', blocksOf('docs/orms/sequelize.md', 'js').join('')) as (
        ...scope: unknown[]
      ) => void;
      run(file, require);
      const sequelize = openSequelize(postgres.url);
      await file.exports.up(sequelize.getQueryInterface()).finally(() => sequelize.close());
    },
  };

  it.each(Object.entries(MIGRATIONS))('%s sells five items to twelve buyers', async (page, migrate) => {
    await migrate();
    const database = openSequelize(postgres.url);
    await database.query(
      'CREATE TABLE stock (id int PRIMARY KEY, quantity int NOT NULL); INSERT INTO stock VALUES (4601, 5)',
    );
    const load = loaderOf(page);
    const fileOf = (kind: string) =>
      `./${snippetsOf(page)
        .find(({ file }) => file?.includes(kind))
        ?.file?.replace('.ts', '')}`;
    const app = await NestFactory.createApplicationContext(load(fileOf('module'))['StockModule'] as Type, {
      logger: false,
      abortOnError: false,
    });
    try {
      const stocks = app.get(
        load(fileOf(page.includes('own') ? 'module' : 'service'))['StockService'] as Type<{
          decrease(id: number): Promise<void>;
        }>,
      );
      const sales = await Promise.allSettled(Array.from({ length: 12 }, () => stocks.decrease(4601)));
      const refusals = sales.flatMap((sale) => (sale.status === 'rejected' ? [sale.reason as unknown] : []));
      expect(refusals).toEqual(Array(7).fill(expect.any(ConflictException)));
      expect(await database.query('SELECT quantity FROM stock', { plain: true })).toEqual({ quantity: 0 });
    } finally {
      await app.close().then(() => database.close());
    }
  });
});

describe('the example of a data layer', () => {
  let postgres: SharedServer;

  beforeAll(async () => (process.env['DATABASE_URL'] = (postgres = await sharedPostgres()).url));
  afterAll(() => postgres.stop());

  const load = loaderOf('docs/own-data-layer.md');
  load('./database.spec');

  const { Database } = load('./database') as {
    Database: Type<{ layer: DataLayer; query(sql: string): Promise<unknown> }>;
  };
  describeDataLayer({
    name: 'pg without route',
    module: () => ({ providers: [Database] }),
    transactions: dataLayerTransactions((nest) => ({
      ...nest.get<InstanceType<typeof Database>>(Database).layer,
      route: undefined,
    })),
    query: (sql, nest) => nest.get<InstanceType<typeof Database>>(Database).query(sql),
  });
});
