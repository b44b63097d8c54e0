/** What differs between the versions of Drizzle. `npm run test:drizzle-1` runs this file with those of 1.0. */
import type { TestingModule } from '@nestjs/testing';
import { TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterDrizzleOrm } from '@nestjs-cls/transactional-adapter-drizzle-orm';
import * as orm from 'drizzle-orm';
import { int, mysqlTable } from 'drizzle-orm/mysql-core';
import { drizzle as drizzleMysql } from 'drizzle-orm/mysql2';
import { drizzle as drizzlePg, type NodePgDatabase } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import { LockError, LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import type { Pool } from 'pg';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { compileWithHost } from '../support/cls/application';
import { describeOnSql, query } from '../support/sql-locks';
import { checksSnapshots, CONFLICT, orConflict } from '../support/typeorm/lock-bench';

const pgStock = pgTable('stock', { id: integer().primaryKey(), quantity: integer().notNull() });
const mysqlStock = mysqlTable('stock', { id: int().primaryKey(), quantity: int().notNull() });

type Database = NodePgDatabase<{ stock: typeof pgStock }>;

describeOnSql('Drizzle', (scene) => {
  const stock = scene.isPostgres ? pgStock : (mysqlStock as never);
  let client: Database & { $client: Pool };
  let application: TestingModule;

  const host = () => application.get<TransactionHost>(TransactionHost);
  const tx = () => host().tx as Database;
  const locked = <T>(work: () => Promise<T>, transaction = true) =>
    application.get(LockService).run('stock', work, { transaction });
  const read = async (on: Database) => Number((await on.query.stock.findFirst())?.quantity);
  const write = async (on: Database, quantity: number) => void (await on.update(stock).set({ quantity }));

  beforeEach(async () => {
    await query(
      scene.url,
      'CREATE TABLE stock (id int PRIMARY KEY, quantity int)',
      'INSERT INTO stock VALUES (1, 0)',
    );
    const { defineRelations } = orm as { defineRelations?: (schema: object) => object };
    const tables = defineRelations ? { relations: defineRelations({ stock }) } : { schema: { stock } };
    const open = (scene.isPostgres ? drizzlePg : drizzleMysql) as (...args: unknown[]) => typeof client;
    client = open(scene.url, { ...tables, mode: 'default' });
    if (scene.isPostgres) client.$client.on('error', () => undefined);
    await start();
  });

  async function start(): Promise<void> {
    const adapter = new TransactionalAdapterDrizzleOrm({ drizzleInstanceToken: 'CLIENT' });
    application = await compileWithHost({ client, adapter }, { transactions: clsTransactions() });
    await application.init();
  }

  async function stop(): Promise<void> {
    await application.close();
    await client.$client.end();
  }

  afterEach(stop);

  it('gives a relational query the rows that were committed before the lock', async () => {
    const counting = host().withTransaction(async () => {
      await read(tx());
      await write(client, 1);
      await locked(async () => write(tx(), (await read(tx())) + 1), false);
    });
    const isRefused = (await orConflict(counting)) === CONFLICT;
    expect(isRefused).toBe(await checksSnapshots(scene.url, query));
    expect(await read(client)).toBe(isRefused ? 1 : 2);
  });

  it('keeps a late relational query off the connection of its transaction', async () => {
    const late = await locked(async () => tx());
    const [hasWritten, isRead] = [gate(), gate()];
    const other = locked(async () => {
      await write(tx(), 7);
      hasWritten.open();
      await isRead.passed;
    });
    await hasWritten.passed;
    const quantity = await read(late).finally(() => isRead.open());
    await other;
    expect(quantity).toBe(0);
  });

  it('undoes only the nested transaction that fails, also beside other work', async () => {
    const add = async (on: Database, amount: number) =>
      void (await on.update(stock).set({ quantity: orm.sql`quantity + ${amount}` }));
    await locked(async () => {
      const outer = tx();
      const failing = outer.transaction(async (inner) => {
        await inner.transaction((innermost) => add(innermost, 100));
        throw new Error('undone');
      });
      const kept = [add(outer, 1), outer.transaction((inner) => add(inner, 2)), locked(() => add(tx(), 4))];
      await Promise.all([expect(failing).rejects.toThrow('undone'), ...kept]);
    });
    expect(await read(client)).toBe(7);
  });

  it('nests transactions that take no lock', async () => {
    await host().withTransaction(() => tx().transaction((inner) => write(inner, 3)));
    expect(await read(client)).toBe(3);
  });

  const own = scene.isPostgres ? ownDriver() : undefined;
  if (own === undefined) return;

  it('refuses a bulk write of its own driver after the rollback', async () => {
    await stop();
    client = own.drizzle(scene.url) as typeof client;
    await start();
    const insert = (on: unknown, id: number) => (on as Bulk).bulkInsert(stock, [{ id, quantity: 0 }]);
    await locked(() => tx().transaction((inner) => insert(inner, 2)));
    let late: unknown;
    await expect(
      locked(() => insert((late = tx()), 3).then(() => Promise.reject(new Error('undone')))),
    ).rejects.toThrow('undone');
    await expect(insert(late, 4)).rejects.toBeInstanceOf(LockError);
    expect(await query(scene.url, 'SELECT id FROM stock ORDER BY id')).toEqual([{ id: 1 }, { id: 2 }]);
  });
});

interface Bulk {
  bulkInsert(table: unknown, rows: readonly object[]): Promise<unknown>;
}

/** Drizzle's own driver for PostgreSQL, if this version has one. */
function ownDriver(): { drizzle(url: string): unknown } | undefined {
  try {
    return jest.requireActual('drizzle-orm/postgres');
  } catch {
    return undefined;
  }
}
