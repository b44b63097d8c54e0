import 'reflect-metadata';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import type { DynamicModule } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { PrismaPg } from '@prisma/adapter-pg';
import { eq } from 'drizzle-orm';
import { drizzle, type NodePgDatabase } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import type { LockTransactionsFactory } from 'nestjs-distributed-lock';
import { PrismaClient } from '../../../test/support/prisma/generated/prisma/client';
import { processorTime, serve } from '../workers/worker';

export interface ClientsInput {
  readonly client: 'Prisma' | 'Drizzle';
  /** With `bare`, the process never loads the library. */
  readonly way: 'bare' | 'injected' | 'cls';
  readonly url: string;
  readonly redisUrl: string;
}

/** `on` is the client, or one of its transactions. */
interface Queries {
  readonly client: unknown;
  read(on: unknown): Promise<number>;
  write(on: unknown, quantity: number): PromiseLike<unknown>;
  sellByHand(): Promise<unknown>;
}

function openPrisma(connectionString: string): Queries {
  const client = new PrismaClient({ adapter: new PrismaPg({ connectionString }) });
  const where = { id: 1 };
  return {
    client,
    read: async (on: PrismaClient) => (await on.stock.findUniqueOrThrow({ where })).quantity,
    write: (on: PrismaClient, quantity) => on.stock.update({ where, data: { quantity } }),
    sellByHand: () =>
      client.$transaction(async (tx) => {
        const [row] = await tx.$queryRaw<
          { quantity: number }[]
        >`SELECT * FROM "Stock" WHERE id = ${1} FOR UPDATE`;
        await queries.write(tx, row.quantity - 1);
      }),
  };
}

function openDrizzle(url: string): Queries {
  const client = drizzle(url);
  const stock = pgTable('Stock', { id: integer(), quantity: integer().notNull() });
  return {
    client,
    read: async (on: NodePgDatabase) => (await on.select().from(stock).where(eq(stock.id, 1)))[0].quantity,
    write: (on: NodePgDatabase, quantity) => on.update(stock).set({ quantity }).where(eq(stock.id, 1)),
    sellByHand: () =>
      client.transaction(async (tx) => {
        const [row] = await tx.select().from(stock).where(eq(stock.id, 1)).for('update');
        await queries.write(tx, row.quantity - 1);
      }),
  };
}

let queries: Queries;
let sell = (): Promise<unknown> => queries.sellByHand();

/** What a data layer adds to the application, and where its queries go. */
interface Layer {
  readonly transactions: LockTransactionsFactory;
  readonly providers: NonNullable<DynamicModule['providers']>;
  readonly host: { readonly tx: unknown };
}

async function injectedLayer({ client }: ClientsInput): Promise<Layer> {
  const transactions =
    client === 'Prisma'
      ? (await import('nestjs-distributed-lock/prisma')).prismaTransactions('CLIENT')
      : (await import('nestjs-distributed-lock/drizzle')).drizzleTransactions('CLIENT');
  return {
    transactions,
    providers: [{ provide: 'CLIENT', useValue: queries.client }],
    host: { tx: queries.client },
  };
}

/** The host comes from an application of its own, because nestjs-cls is among the tools, which have another copy of Nest. */
async function clsLayer({ client }: ClientsInput): Promise<Layer> {
  const { ClsModule } = await import('nestjs-cls');
  const { ClsPluginTransactional, TransactionHost } = await import('@nestjs-cls/transactional');
  const { TransactionalAdapterPrisma } = await import('@nestjs-cls/transactional-adapter-prisma');
  const { TransactionalAdapterDrizzleOrm } = await import('@nestjs-cls/transactional-adapter-drizzle-orm');
  const { clsTransactions } = await import('nestjs-distributed-lock/cls');
  const adapter =
    client === 'Prisma'
      ? new TransactionalAdapterPrisma<PrismaClient>({ prismaInjectionToken: 'CLIENT' })
      : new TransactionalAdapterDrizzleOrm({ drizzleInstanceToken: 'CLIENT' });
  const database = {
    module: class Database {},
    providers: [{ provide: 'CLIENT', useValue: queries.client }],
    exports: ['CLIENT'],
  };
  const imports = [
    ClsModule.forRoot({ plugins: [new ClsPluginTransactional({ imports: [database], adapter })] }),
  ];
  const tools = createRequire(join(process.cwd(), 'package.json'))('@nestjs/core') as {
    NestFactory: typeof NestFactory;
  };
  const host = (
    await tools.NestFactory.createApplicationContext({ module: class Host {}, imports }, QUIET)
  ).get(TransactionHost);
  return { transactions: clsTransactions(), providers: [{ provide: TransactionHost, useValue: host }], host };
}

const QUIET = { logger: false, abortOnError: false } as const;

async function useLibrary(input: ClientsInput): Promise<void> {
  const { LockModule, LockService } = await import('nestjs-distributed-lock');
  const { redisLock } = await import('nestjs-distributed-lock/redis');
  const { transactions, providers, host } = await (input.way === 'cls' ? clsLayer : injectedLayer)(input);
  const imports = [
    LockModule.forRoot({ strategy: redisLock({ url: input.redisUrl, afterRestart: 'seen' }), transactions }),
  ];
  const locks = (
    await NestFactory.createApplicationContext({ module: class Shop {}, imports, providers }, QUIET)
  ).get(LockService);
  const work = async (): Promise<unknown> => await queries.write(host.tx, (await queries.read(host.tx)) - 1);
  sell = () => locks.run('stock:1', work, { transaction: true });
}

/** Resolves to the microseconds of processor time per run. */
async function measure(count: number, work: () => Promise<unknown>): Promise<number> {
  const before = processorTime();
  for (let done = 0; done < count; done += 1) await work();
  return ((processorTime() - before) / count) * 1_000;
}

serve({
  async open(input: ClientsInput) {
    queries = (input.client === 'Prisma' ? openPrisma : openDrizzle)(input.url);
    if (input.way !== 'bare') await useLibrary(input);
  },
  read: (count: number) => measure(count, () => queries.read(queries.client)),
  sellOne: () => measure(1, sell),
  async sell(count: number): Promise<number> {
    const before = await queries.read(queries.client);
    const cost = await measure(count, sell);
    if ((await queries.read(queries.client)) !== before - count) throw new Error('A sale was not stored.');
    return cost;
  },
});
