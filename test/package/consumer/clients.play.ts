/* oxlint-disable typescript/no-unsafe-call, typescript/no-unsafe-return, typescript/no-unsafe-member-access -- only the consumer generates the types of its client */
import 'reflect-metadata';
import assert from 'node:assert/strict';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { PrismaPg } from '@prisma/adapter-pg';
import { PrismaClient } from '@prisma/client';
import { drizzle } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import { DistributedLock, LockModule, type LockTransactionsFactory } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { redisLock } from 'nestjs-distributed-lock/redis';

const url = process.env.POSTGRES_URL ?? '';
const stock = pgTable('Stock', { id: integer(), quantity: integer().notNull() });

abstract class Stocks {
  abstract read(): Promise<number>;
  abstract write(quantity: number): Promise<unknown>;
  abstract inTransaction(work: () => Promise<unknown>): Promise<unknown>;
}

class PrismaStocks extends PrismaClient implements Stocks {
  constructor() {
    super({ adapter: new PrismaPg({ connectionString: url }) });
  }

  read = async () => (await this.$extends({}).stock.findFirstOrThrow()).quantity;
  write = (quantity: number) => this.$transaction([this.stock.updateMany({ data: { quantity } })]);
  inTransaction = (work: () => Promise<unknown>) =>
    this.$transaction(work, { maxWait: 60_000, timeout: 60_000 });
  onModuleDestroy = () => this.$disconnect();
}

class DrizzleStocks implements Stocks {
  private readonly db = drizzle(url);
  private readonly all = this.db.select().from(stock).prepare('all');

  read = async () => (await this.all.execute())[0].quantity;
  write = (quantity: number) => this.db.update(stock).set({ quantity });
  inTransaction = (work: () => Promise<unknown>) => this.db.transaction(work);
  onApplicationShutdown = () => this.db.$client.end();
}

@Injectable()
class Shop {
  constructor(readonly stocks: Stocks) {}

  @DistributedLock('stock:1', { transaction: true, waitTime: 60_000 })
  async sell(): Promise<void> {
    await this.stocks.write((await this.stocks.read()) - 1);
  }

  @DistributedLock('stock:1', { transaction: true })
  async spill(): Promise<void> {
    await this.stocks.inTransaction(() => this.stocks.write(0));
    throw new Error(`spilt, ${await this.stocks.read()} left`);
  }
}

/** Applications with Prisma and with Drizzle, and without nestjs-cls. Both sell from one row. */
export async function play(): Promise<void> {
  const { $client: pool } = drizzle(url);
  await pool.query(`CREATE TABLE "Stock" (id int PRIMARY KEY, quantity int NOT NULL); INSERT INTO "Stock" VALUES (1, 100);
    CREATE TABLE distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024), token bigint, fenced_by varchar(16),
      taken_at bigint, held_until bigint DEFAULT 0, caller bigint DEFAULT 0)`);
  await pool.end();
  const servers = [
    await start(PrismaStocks, prismaTransactions(Stocks)),
    await start(DrizzleStocks, drizzleTransactions(Stocks, { field: 'db' })),
  ];
  try {
    const shops = servers.map((server) => server.get(Shop));
    const twoSales = (shop: Shop) => [shop.sell(), shop.stocks.inTransaction(() => shop.sell())];
    await Promise.all(Array.from({ length: 5 }, () => shops.flatMap(twoSales)).flat());
    for (const shop of shops) {
      await assert.rejects(shop.spill(), /spilt, 0 left/);
      assert.equal(await shop.stocks.read(), 80);
    }
  } finally {
    await Promise.all(servers.map((server) => server.close()));
  }
}

function start(useClass: new () => Stocks, transactions: LockTransactionsFactory) {
  const strategy = redisLock({ url: process.env.REDIS_URL, prefix: process.env.LOCK_PREFIX });
  @Module({
    imports: [LockModule.forRoot({ strategy, transactions })],
    providers: [Shop, { provide: Stocks, useClass }],
  })
  class ShopModule {}
  return NestFactory.createApplicationContext(ShopModule, { logger: ['error', 'warn'], abortOnError: false });
}
