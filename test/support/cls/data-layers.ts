import { randomUUID } from 'node:crypto';
import type { ClsPluginTransactional, TransactionalAdapter } from '@nestjs-cls/transactional';
import { TransactionalAdapterDrizzleOrm } from '@nestjs-cls/transactional-adapter-drizzle-orm';
import { TransactionalAdapterPrisma } from '@nestjs-cls/transactional-adapter-prisma';
import { PrismaMariaDb } from '@prisma/adapter-mariadb';
import { PrismaPg } from '@prisma/adapter-pg';
import { transformSync } from '@swc/core';
import { eq } from 'drizzle-orm';
import { int, mysqlTable } from 'drizzle-orm/mysql-core';
import { drizzle as drizzleMysql } from 'drizzle-orm/mysql2';
import { drizzle, type NodePgDatabase } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import { drizzle as drizzlePostgresJs } from 'drizzle-orm/postgres-js';
import knexOf, { type Knex } from 'knex';
import {
  Kysely,
  MysqlDialect,
  type ControlledTransaction,
  type IsolationLevel,
  PostgresDialect,
} from 'kysely';
import { createPool } from 'mysql2';
import { Pool } from 'pg';
import postgres from 'postgres';
import { loaderOf, type Snippet } from '../../docs/page';
import { PrismaClient } from '../prisma/generated/prisma/client';
import { PrismaClient as PrismaMariadbClient } from '../prisma/generated/prisma-mariadb/client';

/** One client of a database with the table `Stock`. */
export interface DataLayer {
  readonly client: unknown;
  /** For `@nestjs-cls/transactional`, where the client is provided as `CLIENT`. */
  readonly adapter: ConstructorParameters<typeof ClsPluginTransactional>[0]['adapter'];
  /**
   * Reads the quantity, and then writes one more.
   *
   * @param tx - the client, or one of its transactions
   */
  count(tx: unknown): Promise<unknown>;
  /** Closes the connections of a client. */
  close(other?: unknown): Promise<unknown>;
}

/** Opens each client on a PostgreSQL, MariaDB or MySQL. */
export const DATA_LAYERS = {
  Prisma: openPrisma,
  Drizzle: openDrizzle,
  Knex: openKnex,
  Kysely: openKysely,
} satisfies Readonly<Record<string, (url: string) => DataLayer>>;

/** Other ways to set up those clients. They differ in how they begin transactions and savepoints. */
export const VARIANTS = {
  'Drizzle on postgres.js': openPostgresJs,
  'Kysely by hand': (url: string): DataLayer => ({ ...openKysely(url), adapter: KYSELY_BY_HAND }),
} satisfies Readonly<Record<string, (url: string) => DataLayer>>;

/** Like Kysely's official adapter, it uses `startTransaction()` and `savepoint()`. */
const KYSELY_BY_HAND: TransactionalAdapter<
  Kysely<object>,
  Kysely<object>,
  { isolationLevel?: IsolationLevel }
> = {
  connectionToken: 'CLIENT',
  optionsFactory: (kysely) => ({
    getFallbackInstance: () => kysely,
    async wrapWithTransaction({ isolationLevel }, work, setTx) {
      const begin = kysely.startTransaction();
      const tx = await (isolationLevel ? begin.setIsolationLevel(isolationLevel) : begin).execute();
      setTx(tx);
      return endedBy(work, tx.commit(), tx.rollback());
    },
    async wrapWithNestedTransaction(_options, work, setTx, outer) {
      const name = `savepoint_${randomUUID().replaceAll('-', '_')}` as 'savepoint';
      const tx = await (outer as ControlledTransaction<object>).savepoint(name).execute();
      setTx(tx);
      return endedBy(work, tx.releaseSavepoint(name), tx.rollbackToSavepoint(name));
    },
  }),
};

type Command = { execute(): Promise<unknown> };

async function endedBy(work: () => Promise<unknown>, keep: Command, undo: Command): Promise<unknown> {
  try {
    const result = await work();
    await keep.execute();
    return result;
  } catch (error) {
    await undo.execute();
    throw error;
  }
}

/** Knex and Kysely have the adapters of their pages, because not every registry has theirs. */
const PAGES = {
  knex: loaderOf('docs/orms/knex.md', {}, quickly),
  kysely: loaderOf('docs/orms/kysely.md', {}, quickly),
};

/** Without TypeScript, which dozens of test files would load for it. The tests of the pages compile them with that. */
function quickly({ code }: Snippet): string {
  const jsc = { parser: { syntax: 'typescript', decorators: true }, target: 'es2022' } as const;
  return transformSync(code, { jsc, module: { type: 'commonjs' }, swcrc: false }).code;
}

function adapterOf(name: keyof typeof PAGES): DataLayer['adapter'] {
  const { adapter } = PAGES[name](`./${name}.module`) as Pick<DataLayer, 'adapter'>;
  return { ...adapter, connectionToken: 'CLIENT' };
}

const id = 1;

function openPrisma(url: string): DataLayer {
  // Prisma ends a transaction after 5 s, which a busy machine can take.
  const transactionOptions = { timeout: 120_000 };
  const client = isPostgres(url)
    ? new PrismaClient({ adapter: new PrismaPg({ connectionString: url }), transactionOptions })
    : (new PrismaMariadbClient({
        adapter: new PrismaMariaDb(url, { useTextProtocol: url.startsWith('mysql') }),
        transactionOptions,
      }) as unknown as PrismaClient);
  return {
    client,
    adapter: new TransactionalAdapterPrisma<PrismaClient>({
      prismaInjectionToken: 'CLIENT',
      sqlFlavor: isPostgres(url) ? 'postgresql' : 'mysql',
    }),
    count: async (tx) => {
      const { stock } = tx as PrismaClient;
      const { quantity } = await stock.findUniqueOrThrow({ where: { id } });
      await stock.update({ where: { id }, data: { quantity: quantity + 1 } });
    },
    close: (other = client) => (other as PrismaClient).$disconnect(),
  };
}

function openDrizzle(url: string): DataLayer {
  const pool = isPostgres(url) ? postgresPool(url) : createPool(url).promise();
  // What is called here is the same for both databases.
  const client = isPostgres(url)
    ? drizzle({ client: pool as Pool })
    : (drizzleMysql({ client: pool as never }) as unknown as NodePgDatabase);
  const stock = isPostgres(url)
    ? pgTable('Stock', { id: integer().primaryKey(), quantity: integer().notNull() })
    : (mysqlTable('Stock', { id: int().primaryKey(), quantity: int().notNull() }) as never);
  return {
    client,
    adapter: new TransactionalAdapterDrizzleOrm({ drizzleInstanceToken: 'CLIENT' }),
    count: async (tx) => {
      const database = tx as NodePgDatabase;
      const [row] = await database.select().from(stock).where(eq(stock.id, id));
      await database.update(stock).set({ quantity: Number(row?.quantity) + 1 });
    },
    close: (other = client) => (other as { $client: Pool }).$client.end(),
  };
}

function openPostgresJs(url: string): DataLayer {
  const { close: closePool, ...layer } = openDrizzle(url);
  const sql = postgres(url, { onnotice: () => undefined });
  // Without options, Drizzle sends an empty SET TRANSACTION on this driver.
  const defaultTxOptions = { isolationLevel: 'read committed' as const };
  return {
    ...layer,
    client: drizzlePostgresJs({ client: sql }),
    adapter: new TransactionalAdapterDrizzleOrm<NodePgDatabase>({
      drizzleInstanceToken: 'CLIENT',
      defaultTxOptions,
    }),
    close: () => Promise.all([closePool(), sql.end({ timeout: 1 })]),
  };
}

function openKnex(url: string): DataLayer {
  const client = knexOf({ client: isPostgres(url) ? 'pg' : 'mysql2', connection: url });
  return {
    client,
    adapter: adapterOf('knex'),
    count: async (tx) => {
      const stocks = (tx as Knex)<{ id: number; quantity: number }>('Stock');
      const row = await stocks.clone().where({ id }).first();
      await stocks.clone().update({ quantity: Number(row?.quantity) + 1 });
    },
    close: (other = client) => (other as Knex).destroy(),
  };
}

function openKysely(url: string): DataLayer {
  type Client = Kysely<{ Stock: { id: number; quantity: number } }>;
  const client: Client = new Kysely({
    dialect: isPostgres(url)
      ? new PostgresDialect({ pool: postgresPool(url) })
      : new MysqlDialect({ pool: createPool(url) }),
  });
  return {
    client,
    adapter: adapterOf('kysely'),
    count: async (tx) => {
      const database = tx as Client;
      const { quantity } = await database.selectFrom('Stock').selectAll().executeTakeFirstOrThrow();
      await database
        .updateTable('Stock')
        .set({ quantity: quantity + 1 })
        .execute();
    },
    close: (other = client) => (other as Client).destroy(),
  };
}

function isPostgres(url: string): boolean {
  return url.startsWith('postgres');
}

/** With the two listeners of the manual's modules. */
function postgresPool(url: string): Pool {
  return new Pool({ connectionString: url })
    .on('error', () => undefined)
    .on('connect', (client) => client.on('error', () => undefined));
}
