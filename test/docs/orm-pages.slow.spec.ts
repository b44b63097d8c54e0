import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { MikroORM, type Options } from '@mikro-orm/core';
import { ConflictException, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { dataLayerTransactions, type DataLayer } from 'nestjs-distributed-lock';
import { describeDataLayer } from 'nestjs-distributed-lock/testing';
import { lockTableMigration, type SequelizeMigration } from 'nestjs-distributed-lock/sequelize';
import { openSequelize } from '../support/orms/orms';
import { sharedPostgres, sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { fileOf, metadataOf, tablesOf } from './additions';
import { withUrlsInEnvFile } from './env-file';
import { blocksOf, loaderOf, ROOT, snippetsOf } from './page';

describe.each(readdirSync(join(ROOT, 'docs/orms')))('the page %s', (name) => {
  const page = `docs/orms/${name}`;
  const read = (path: string) => readFileSync(join(ROOT, path), 'utf8');
  const builtOn = /^First \[.*?\]\((.*?)\)/m.exec(read(page))?.[1];
  const text = (read(page) + (builtOn ? read(`docs/orms/${builtOn}`) : '')).replaceAll(/^```[^]*?^```/gm, '');
  const code = snippetsOf(page)
    .map((snippet) => snippet.code)
    .join('');
  const found = (pattern: RegExp, within: string) => [...within.matchAll(pattern)].map(([, match]) => match);

  it('names the environment variables that its code reads', () => {
    expect(found(/process\.env\['(\w+)'\]/g, code).filter((each) => !text.includes(`\`${each}\``))).toEqual(
      [],
    );
  });

  it('installs the packages that its code imports', () => {
    const installed = found(/npm i ([^`\n]+)/g, text).flatMap((list) =>
      list.replaceAll(/@\d+/g, '').split(' '),
    );
    const imported = found(/from '((?:@[\w-]+\/)?\w[\w-]*)/g, code);
    // `pg` has no types of its own.
    const types =
      /from '(pg|drizzle-orm\/node-postgres)'/.test(code) && /\.on\(/.test(code) ? ['@types/pg'] : [];
    // The page of nestjs-cls leaves the clients to their own pages.
    const given = [
      '@nestjs/common',
      'nestjs-distributed-lock',
      ...(name === 'nestjs-cls.md' ? ['drizzle-orm'] : []),
    ];
    expect([...imported, ...types].filter((each) => ![...given, ...installed].includes(each))).toEqual([]);
  });
});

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

  it('sells five items to twelve buyers with MikroORM', async () => {
    const page = 'docs/orms/mikro-orm.md';
    const load = loaderOf(page);
    // MikroORM's CLI is not installed. Its first migration has the same statements.
    const orm = await MikroORM.init((loaderOf(page)('./mikro-orm.config')['default'] as () => Options)());
    await orm.schema.update().finally(() => orm.close());
    await expectToSellOut(page, load);
  });

  it('sells five items to twelve buyers with Sequelize', async () => {
    const page = 'docs/orms/sequelize.md';
    const [migration = ''] = blocksOf(page, 'js');
    // In a new Nest application, a `.js` file is an ES module.
    expect(migration).toMatch(/^\/\/ migrations\/\S+\.cjs\n/);
    const file = { exports: undefined as unknown as SequelizeMigration };
    // oxlint-disable-next-line typescript/no-implied-eval -- the code is a page of ours
    const run = new Function('module', 'require', migration) as (...scope: unknown[]) => void;
    run(file, require);
    const sequelize = openSequelize(postgres.url);
    await file.exports.up(sequelize.getQueryInterface()).finally(() => sequelize.close());
    const load = loaderOf(page);
    await expectToSellOut(page, load);
  });

  it('sells five items to twelve buyers with your own data layer', async () => {
    const page = 'docs/guides/own-data-layer.md';
    const sequelize = openSequelize(postgres.url);
    await lockTableMigration.up(sequelize).finally(() => sequelize.close());
    const load = loaderOf(page);
    await expectToSellOut(page, load);
  });

  async function expectToSellOut(page: string, load: ReturnType<typeof loaderOf>) {
    const database = openSequelize(postgres.url);
    await database.query([...tablesOf(page), 'INSERT INTO stock VALUES (4601, 5)'].join(';'));
    const module = { module: class {}, ...(await withUrlsInEnvFile(() => metadataOf(page, load))) };
    const app = await NestFactory.createApplicationContext(module, { logger: false, abortOnError: false });
    try {
      const stocks = app.get(
        load(`./${fileOf('StockService', page)}`)['StockService'] as Type<{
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
  }
});

describe('the example of a data layer', () => {
  let postgres: SharedServer;

  beforeAll(async () => (process.env['DATABASE_URL'] = (postgres = await sharedPostgres()).url));
  afterAll(() => postgres.stop());

  const load = loaderOf('docs/guides/own-data-layer.md');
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
