import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { type INestApplicationContext, Injectable, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { TransactionHost } from '@nestjs-cls/transactional';
import { DistributedLock } from 'nestjs-distributed-lock';
import { getTableConfig, type PgTable } from 'drizzle-orm/pg-core';
import { Client } from 'pg';
import { LOCK_COLUMNS, lockTableIn } from '../../libs/lock/src/sql/lock-table';
import { POSTGRES } from '../../libs/lock/src/sql/postgres/postgres';
import { POSTGRES_SCHEMA } from '../../libs/lock/src/sql/postgres/postgres-schema';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { sharedPostgres, sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { blocksOf, loaderOf, PRISMA_FOLDER } from './page';

const PAGE = 'docs/prisma-drizzle-knex-kysely.md';
const environment = { ...process.env };

describe('the guide', () => {
  let servers: readonly SharedServer[];
  let database: Client;

  beforeAll(async () => {
    const [redis, postgres] = await Promise.all([sharedRedis(), sharedPostgres()]);
    servers = [redis, postgres];
    process.env['REDIS_URL'] = redis.url;
    process.env['DATABASE_URL'] = postgres.url;
    database = new Client({ connectionString: postgres.url });
    await database.connect();
    const lockTable = POSTGRES_SCHEMA.install(lockTableIn(POSTGRES)).join(';');
    await database.query(`${lockTable}; CREATE TABLE "Stock" (id integer PRIMARY KEY, quantity integer)`);
  });
  beforeEach(() => database.query('DELETE FROM "Stock"; INSERT INTO "Stock" VALUES (1, 3)'));
  afterAll(async () => {
    process.env = environment;
    await database.end();
    await Promise.all(servers.map((server) => server.stop()));
  });

  it.each(Object.entries(DATA_LAYERS))('connects the lock and %s', async (name, open) => {
    const layer = open(process.env['DATABASE_URL'] ?? '');
    @Injectable()
    class Shop {
      constructor(readonly txHost: TransactionHost) {}

      @DistributedLock('stock:1', { transaction: true, waitTime: 120_000 })
      async count(): Promise<void> {
        await layer.count(this.txHost.tx);
      }
    }
    const { adapter, DatabaseModule } = loaderOf(PAGE)(`./${name.toLowerCase()}.module`);
    const page = loaderOf(PAGE, { './prisma.module': { adapter, DatabaseModule } });
    const app = await start(page('./locks.module')['LocksModule'] as Type, Shop);
    const client: unknown = app.get(TransactionHost).tx;
    try {
      await Promise.all(Array.from({ length: 20 }, () => app.get(Shop).count()));
      expect((await database.query('SELECT quantity FROM "Stock"')).rows).toEqual([{ quantity: 23 }]);
    } finally {
      await app.close();
      await layer.close(client);
      await layer.close();
    }
  });

  it('sells no more than there is, with Prisma', async () => {
    const page = loaderOf(PAGE);
    const { StockService } = page('./prisma-stock.service') as { StockService: Type<Stock> };
    const app = await start(page('./locks.module')['LocksModule'] as Type, StockService);
    const sales = await Promise.allSettled(
      Array.from({ length: 5 }, () => app.get(StockService).decrease(1)),
    );
    const refused = sales.flatMap((sale) => (sale.status === 'rejected' ? [String(sale.reason)] : []));
    expect(refused).toEqual(['ConflictException: Sold out', 'ConflictException: Sold out']);
    await app.close();
  });

  it('shows the columns of the lock table for Drizzle and Prisma', () => {
    const { columns } = getTableConfig(loaderOf(PAGE)('./lock-table.schema')['distributedLock'] as PgTable);
    const shown = columns.map((column) =>
      [
        column.name,
        column.getSQLType(),
        column.notNull && 'NOT NULL',
        column.primary && 'PRIMARY KEY',
        column.hasDefault && `DEFAULT ${String(column.default)}`,
      ]
        .filter(Boolean)
        .join(' '),
    );
    expect(shown).toEqual(LOCK_COLUMNS.split(/,\s+/));
    expect(blocksOf(PAGE, 'prisma')[0]?.match(/(?<=^ {2})\w+/gm)).toEqual(columns.map(({ name }) => name));
  });

  it('shows the model that the tests use', () => {
    const [model = ''] = blocksOf(PAGE, 'prisma');
    expect(readFileSync(join(PRISMA_FOLDER, 'schema.prisma'), 'utf8')).toContain(model);
  });
});

interface Stock {
  decrease(id: number): Promise<void>;
}

function start(locksModule: Type, provider: Type): Promise<INestApplicationContext> {
  const module = { module: class {}, imports: [locksModule], providers: [provider] };
  return NestFactory.createApplicationContext(module, { logger: ['error'], abortOnError: false });
}
