import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { Injectable, type ModuleMetadata, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Transactional, TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterDrizzleOrm } from '@nestjs-cls/transactional-adapter-drizzle-orm';
import { DistributedLock } from 'nestjs-distributed-lock';
import { sql } from 'drizzle-orm';
import * as postgresJs from 'drizzle-orm/postgres-js';
import type { PostgresJsDatabase } from 'drizzle-orm/postgres-js';
import { Client } from 'pg';
import postgres from 'postgres';
import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedPostgres, sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { metadataOf, tablesOf } from './additions';
import { withUrlsInEnvFile } from './env-file';
import { drizzleTablesOf, prismaTablesOf, statementsOf } from './model-tables';
import { blocksOf, loaderOf, PRISMA_FOLDER } from './page';

/** The page tells users of this driver to leave out the listener, and to make the client. */
const ON_POSTGRES_JS = {
  'drizzle-orm/node-postgres': {
    drizzle(url: string) {
      const db = postgresJs.drizzle(postgres(url));
      Object.assign(db.$client, { on: () => undefined });
      return db;
    },
  },
};

const COMMON_PAGE = 'docs/orms/nestjs-cls.md';

const pageOf = (name: string) => `docs/orms/${name}.md${name === 'prisma' ? '#7' : ''}`;

/** `name` names the page. These clients have a layer of their own, and their adapter on the common page. */
const WITH_LAYER = [
  { title: 'Prisma 7', name: 'prisma', instead: {} },
  { title: 'Drizzle on node-postgres', name: 'drizzle', instead: {} },
  { title: 'Drizzle on postgres.js', name: 'drizzle', instead: ON_POSTGRES_JS },
] as const;

/** Reads the quantity, and then writes one more. */
const COUNT = {
  async prisma(tx: unknown) {
    const { stock } = tx as PrismaClient;
    const { quantity } = await stock.findUniqueOrThrow({ where: { id: 1 } });
    await stock.update({ where: { id: 1 }, data: { quantity: quantity + 1 } });
  },
  async drizzle(tx: unknown) {
    const db = tx as PostgresJsDatabase;
    const [{ quantity }] = await db.select({ quantity: sql<number>`quantity` }).from(sql`stock`);
    await db.execute(sql`UPDATE stock SET quantity = ${quantity + 1}`);
  },
};

/** The SQL that the command prints to which the common page links. */
async function lockTableByCommand(): Promise<string> {
  const command = /^npx nestjs-distributed-lock (.*?) \| psql/.exec(
    blocksOf('docs/guides/lock-table.md', 'sh')[0],
  );
  let script = '';
  const print = (text: string) => void (script += text);
  expect(
    await runCommand(command?.[1].split(' ') ?? [], { environment: {}, version: '', print, say: print }),
  ).toBe(0);
  return script;
}

/** The statements that create a client's tables, as its page says. */
async function schemaOf(name: string): Promise<readonly string[]> {
  if (name === 'prisma') return statementsOf(prismaTablesOf([pageOf(name)]));
  if (name === 'drizzle') return statementsOf(drizzleTablesOf([pageOf(name)]));
  return [await lockTableByCommand(), ...tablesOf(pageOf(name))];
}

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
  let table: string;

  beforeAll(async () => {
    const [redis, postgres] = await Promise.all([sharedRedis(), sharedPostgres()]);
    servers = [redis, postgres];
    process.env['REDIS_URL'] = redis.url;
    process.env['DATABASE_URL'] = postgres.url;
    database = new Client({ connectionString: postgres.url });
    await database.connect();
  });
  afterAll(async () => {
    process.env = environment;
    await database.end();
    await Promise.all(servers.map((server) => server.stop()));
  });

  /** Empties the database, and creates the tables of a page, with three items. */
  async function createTables(name: string, statements?: readonly string[]): Promise<void> {
    // Prisma's table has the name of its model.
    table = name === 'prisma' ? '"Stock"' : 'stock';
    await database.query('DROP SCHEMA public CASCADE; CREATE SCHEMA public');
    for (const statement of statements ?? (await schemaOf(name))) await database.query(statement);
    await database.query(`INSERT INTO ${table} VALUES (1, 3)`);
  }

  async function quantities(): Promise<readonly number[]> {
    const { rows } = await database.query<{ quantity: number }>(`SELECT quantity FROM ${table}`);
    return rows.map(({ quantity }) => quantity);
  }

  async function expectToSellOut(stock: Stock): Promise<void> {
    const sales = await Promise.allSettled(Array.from({ length: 5 }, () => stock.decrease(1)));
    const refused = sales.flatMap((sale) => (sale.status === 'rejected' ? [String(sale.reason)] : []));
    expect(refused).toEqual(['ConflictException: Sold out', 'ConflictException: Sold out']);
    expect(await quantities()).toEqual([0]);
  }

  describe.each(WITH_LAYER)('with $title', ({ name, instead }) => {
    const page = loaderOf(pageOf(name), instead);

    beforeEach(() => createTables(name));

    it('sells no more than there is', async () => {
      const module = { module: class {}, ...(await withUrlsInEnvFile(() => metadataOf(pageOf(name), page))) };
      const app = await NestFactory.createApplicationContext(module, {
        logger: ['error'],
        abortOnError: false,
      });
      try {
        await expectToSellOut(app.get(serviceOf(page, name)));
      } finally {
        await app.close();
        if (name === 'drizzle') await app.get<Closable>('DRIZZLE').$client?.end();
      }
    });

    it('loses no update of concurrent calls through nestjs-cls', async () => {
      @Injectable()
      class Shop {
        constructor(readonly txHost: TransactionHost) {}

        @DistributedLock('stock:1', { transaction: true, waitTime: 120_000 })
        async count(): Promise<void> {
          await COUNT[name](this.txHost.tx);
        }
      }
      await withApplication(setUpOf(page, name), Shop, (shop) =>
        Promise.all(Array.from({ length: 20 }, () => shop.count())),
      );
      expect(await quantities()).toEqual([23]);
    });
  });

  it('sells no more than there is with Prisma 8', async () => {
    const eight = 'docs/orms/prisma.md#8';
    await createTables('prisma', statementsOf(prismaTablesOf([eight])));
    const page = loaderOf(eight);
    const app = await NestFactory.createApplicationContext(
      { module: class {}, ...metadataOf(eight, page) },
      { logger: ['error'], abortOnError: false },
    );
    await expectToSellOut(app.get(serviceOf(page, 'db'))).finally(() => app.close());
  });

  it.each(['knex', 'kysely'])('sells no more than there is with %s', async (name) => {
    await createTables(name);
    const page = loaderOf(pageOf(name));
    await withApplication(
      setUpOf(page, name),
      serviceOf(page, name),
      expectToSellOut,
      metadataOf(pageOf(name), page),
    );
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

    beforeEach(() => createTables('drizzle'));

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

  it('shows the models that the tests use', () => {
    const schema = readFileSync(join(PRISMA_FOLDER, 'schema.prisma'), 'utf8');
    expect(schema).toContain(blocksOf(pageOf('prisma'), 'prisma').join('\n'));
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

function serviceOf(page: Page, name: string) {
  return page(`./${name}-stock.service`)['StockService'] as Type<Stock>;
}

/**
 * Runs `work` in an application with the common page's `locks.module.ts`, which imports `setUp`.
 *
 * @param own - what the client's page adds; by default, a service that the reader writes
 */
async function withApplication<Service, Result>(
  setUp: Readonly<Record<string, unknown>>,
  service: Type<Service>,
  work: (service: Service) => Promise<Result>,
  own: ModuleMetadata = { providers: [service] },
): Promise<Result> {
  const { imports } = await withUrlsInEnvFile(() =>
    metadataOf(COMMON_PAGE, loaderOf(COMMON_PAGE, { './knex.module': setUp })),
  );
  const module = { module: class {}, ...own, imports: [...imports, ...(own.imports ?? [])] };
  const app = await NestFactory.createApplicationContext(module, { logger: ['error'], abortOnError: false });
  const client = app.get(TransactionHost).tx as Closable;
  try {
    return await work(app.get(service));
  } finally {
    await app.close();
    await (client.$disconnect?.() ?? client.destroy?.() ?? client.$client?.end());
  }
}
