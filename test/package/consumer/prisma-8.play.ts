/* oxlint-disable typescript/no-unsafe-argument, typescript/no-unsafe-assignment, typescript/no-unsafe-call, typescript/no-unsafe-return, typescript/no-unsafe-member-access -- only the consumer has the files of the manual */
import 'reflect-metadata';
import assert from 'node:assert/strict';
import { ConflictException } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { withTransaction } from '@prisma/orm-postgres/family-runtime';
import { LockBusyError, LockService } from 'nestjs-distributed-lock';
import { Client } from 'pg';
import type { Db } from './db.module.js';

const STOCK = 20;
const LONG_WAIT = { waitTime: '1m' } as const;

type Shop = Awaited<ReturnType<typeof openShop>>;

/** The application of the manual's page, on Prisma 8. */
export async function play(): Promise<void> {
  process.env.DATABASE_URL = process.env.POSTGRES_URL;
  const admin = new Client(process.env.DATABASE_URL);
  await admin.connect();
  await admin.query(`CREATE TABLE "Stock" (id int PRIMARY KEY, quantity int NOT NULL); INSERT INTO "Stock" VALUES (1, ${STOCK});
    CREATE TABLE distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024), token bigint, fenced_by varchar(16),
      taken_at bigint, held_until bigint DEFAULT 0, caller bigint DEFAULT 0)`);
  await admin.end();
  // As the page advises for tests, only the last application closes the client.
  const { db } = await import('./prisma/db.js');
  const { close } = db;
  for (const scene of [rollBack, keepUntilCommit, sellOut]) {
    db.close = scene === sellOut ? close : () => Promise.resolve();
    const shop = await openShop();
    await scene(shop).finally(() => shop.app.close());
  }
}

async function rollBack({ locks, service, stored }: Shop): Promise<void> {
  const spill = () => service.decrease(1).then(() => Promise.reject(new RangeError()));
  await assert.rejects(locks.run('stock:1', spill, LONG_WAIT), RangeError);
  assert.equal(await stored(), STOCK);
}

/** The library knows `withTransaction()` only by how it calls the runtime, which a new version may change. */
async function keepUntilCommit({ db, locks, stored }: Shop): Promise<void> {
  const addOne = () =>
    withTransaction(db.runtime(), async (tx) => {
      const quantity = await locks.run('stock:1', stored, LONG_WAIT);
      await tx.execute(
        db.raw.sql`UPDATE "Stock" SET quantity = ${quantity + 1} FROM pg_sleep(0.1)`.affectedCount().build(),
      );
    });
  await Promise.all(Array.from({ length: 4 }, addOne));
  assert.equal(await stored(), STOCK + 4);
}

async function sellOut({ service, stored }: Shop): Promise<void> {
  const before = await stored();
  let sold = 0;
  const buy = async () => {
    for (;;) {
      try {
        await service.decrease(1);
        sold += 1;
      } catch (error) {
        if (error instanceof ConflictException) return;
        if (!(error instanceof LockBusyError)) throw error;
      }
    }
  };
  await Promise.all(Array.from({ length: 5 }, buy));
  assert.deepEqual([sold, await stored()], [before, 0]);
}

/** The page's files read the environment when they are loaded. */
async function openShop() {
  const { DatabaseModule } = await import('./db.module.js');
  const { locks } = await import('./db-locks.js');
  const { StockService } = await import('./db-stock.service.js');
  const app = await NestFactory.createApplicationContext(
    { module: class {}, imports: [DatabaseModule, locks], providers: [StockService] },
    { logger: ['error', 'warn'], abortOnError: false },
  );
  const db = app.get<Db>('DB');
  const stored = async () => Number((await db.orm.public.Stock.first({ id: 1 }))?.quantity);
  return { app, db, stored, locks: app.get(LockService), service: app.get(StockService) };
}
