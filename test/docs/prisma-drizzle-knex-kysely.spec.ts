import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { Injectable, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Transactional, TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterDrizzleOrm } from '@nestjs-cls/transactional-adapter-drizzle-orm';
import { DistributedLock } from 'nestjs-distributed-lock';
import * as postgresJs from 'drizzle-orm/postgres-js';
import type { PostgresJsDatabase } from 'drizzle-orm/postgres-js';
import { Client } from 'pg';
import { lockTableIn } from '../../libs/lock/src/sql/lock-table';
import { POSTGRES } from '../../libs/lock/src/sql/postgres/postgres';
import { POSTGRES_SCHEMA } from '../../libs/lock/src/sql/postgres/postgres-schema';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { sharedPostgres, sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { blocksOf, loaderOf, PRISMA_FOLDER } from './page';

/** The page tells users of this driver to leave out the listener. */
const ON_POSTGRES_JS = {
  'drizzle-orm/node-postgres': {
    drizzle(url: string) {
      const db = postgresJs.drizzle(url);
      Object.assign(db.$client, { on: () => undefined });
      return db;
    },
  },
};

/** `client` names the page. A client with a layer of its own has its adapter on the common page. */
const SET_UPS = [
  { name: 'Prisma', client: 'Prisma', hasLayer: true, instead: {} },
  { name: 'Drizzle on node-postgres', client: 'Drizzle', hasLayer: true, instead: {} },
  { name: 'Drizzle on postgres.js', client: 'Drizzle', hasLayer: true, instead: ON_POSTGRES_JS },
  { name: 'Knex', client: 'Knex', hasLayer: false, instead: {} },
  { name: 'Kysely', client: 'Kysely', hasLayer: false, instead: {} },
] as const;

const COMMON_PAGE = 'docs/orms/nestjs-cls.md';

type Page = ReturnType<typeof loaderOf>;

/** The module of a client's page, with its adapter. */
function setUpOf(page: Page, name: string) {
  const module = page(`./${name}.module`);
  return 'adapter' in module
    ? module
    : { ...module, ...loaderOf(COMMON_PAGE, { [`./${name}.module`]: module })(`./${name}.adapter`) };
}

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
    // Prisma's table has the name of its model. The other pages call it `stock`.
    await database.query('CREATE VIEW stock AS SELECT * FROM "Stock"');
  });
  beforeEach(() => database.query('DELETE FROM "Stock"; INSERT INTO "Stock" VALUES (1, 3)'));
  afterAll(async () => {
    process.env = environment;
    await database.end();
    await Promise.all(servers.map((server) => server.stop()));
  });

  async function quantities(): Promise<readonly number[]> {
    const { rows } = await database.query<{ quantity: number }>('SELECT quantity FROM stock');
    return rows.map(({ quantity }) => quantity);
  }

  describe.each(SET_UPS)('with $name', ({ client, hasLayer, instead }) => {
    const name = client.toLowerCase();
    const page = loaderOf(`docs/orms/${name}.md`, instead);

    it('loses no update of concurrent calls', async () => {
      const layer = DATA_LAYERS[client](process.env['DATABASE_URL'] ?? '');
      @Injectable()
      class Shop {
        constructor(readonly txHost: TransactionHost) {}

        @DistributedLock('stock:1', { transaction: true, waitTime: 120_000 })
        async count(): Promise<void> {
          await layer.count(this.txHost.tx);
        }
      }
      await withApplication(setUpOf(page, name), Shop, (shop) =>
        Promise.all(Array.from({ length: 20 }, () => shop.count())),
      ).finally(() => layer.close());
      expect(await quantities()).toEqual([23]);
    });

    it('sells no more than there is', async () => {
      const { StockService } = page(`./${client.toLowerCase()}-stock.service`) as {
        StockService: Type<Stock>;
      };
      const sell = (stock: Stock) => Promise.allSettled(Array.from({ length: 5 }, () => stock.decrease(1)));
      const sales = await (hasLayer
        ? withLayer(page, name, StockService, sell)
        : withApplication(setUpOf(page, name), StockService, sell));
      const refused = sales.flatMap((sale) => (sale.status === 'rejected' ? [String(sale.reason)] : []));
      expect(refused).toEqual(['ConflictException: Sold out', 'ConflictException: Sold out']);
      expect(await quantities()).toEqual([0]);
    });
  });

  describe('on postgres.js', () => {
    @Injectable()
    class Shop {
      constructor(
        private readonly txHost: TransactionHost<TransactionalAdapterDrizzleOrm<PostgresJsDatabase>>,
      ) {}

      @Transactional()
      async restock(): Promise<void> {
        await this.txHost.tx.execute('UPDATE stock SET quantity = 10');
      }

      @DistributedLock('stock:1', { transaction: true })
      async restockLocked(): Promise<void> {
        await this.txHost.tx.execute('UPDATE stock SET quantity = 10');
      }
    }
    const setUp = setUpOf(loaderOf('docs/orms/drizzle.md', ON_POSTGRES_JS), 'drizzle');

    it('commits a plain @Transactional()', async () => {
      await withApplication(setUp, Shop, (shop) => shop.restock());
      expect(await quantities()).toEqual([10]);
    });

    it.each([
      ['a plain @Transactional()', 'restock', 'Failed query: set transaction'],
      ['a locked call', 'restockLocked', 'the transaction could not begin: syntax error at end of input'],
    ] as const)('fails %s without defaultTxOptions', async (_what, method, message) => {
      const adapter = new TransactionalAdapterDrizzleOrm({ drizzleInstanceToken: 'DRIZZLE' });
      const call = withApplication({ ...setUp, adapter }, Shop, (shop) => shop[method]());
      await expect(call).rejects.toThrow(message);
    });
  });

  it('shows the model that the tests use', () => {
    const [model = ''] = blocksOf('docs/orms/prisma.md', 'prisma');
    expect(readFileSync(join(PRISMA_FOLDER, 'schema.prisma'), 'utf8')).toContain(model);
  });
});

interface Stock {
  decrease(id: number): Promise<void>;
}

/** The ways in which the clients close their connections. */
interface Closable {
  $disconnect?(): Promise<void>;
  destroy?(): Promise<void>;
  readonly $client?: { end(): Promise<void> };
}

/** Runs `work` in an application that has only what the client's own page shows. */
async function withLayer<Result>(
  page: Page,
  name: string,
  service: Type<Stock>,
  work: (stock: Stock) => Promise<Result>,
) {
  const imports = [page(`./${name}.module`)['DatabaseModule'], page(`./${name}-locks`)['locks']] as Type[];
  const module = { module: class {}, imports, providers: [service] };
  const app = await NestFactory.createApplicationContext(module, { logger: ['error'], abortOnError: false });
  try {
    return await work(app.get(service));
  } finally {
    await app.close();
    if (name === 'drizzle') await app.get<Closable>('DRIZZLE').$client?.end();
  }
}

/** Runs `work` in an application with the common page's `locks.module.ts`, which imports `setUp`. */
async function withApplication<Service, Result>(
  setUp: Readonly<Record<string, unknown>>,
  service: Type<Service>,
  work: (service: Service) => Promise<Result>,
): Promise<Result> {
  const page = loaderOf(COMMON_PAGE, { './knex.module': setUp });
  const module = {
    module: class {},
    imports: [page('./locks.module')['LocksModule'] as Type],
    providers: [service],
  };
  const app = await NestFactory.createApplicationContext(module, { logger: ['error'], abortOnError: false });
  const client = app.get(TransactionHost).tx as Closable;
  try {
    return await work(app.get(service));
  } finally {
    await app.close();
    await (client.$disconnect?.() ?? client.destroy?.() ?? client.$client?.end());
  }
}
