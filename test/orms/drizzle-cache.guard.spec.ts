/** Drizzle with a cache for all reads. */
import { Cache } from 'drizzle-orm/cache/core';
import { drizzle } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import { outsideLocks } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const stock = pgTable('Stock', { id: integer(), quantity: integer().notNull() });

class MemoryCache extends Cache {
  readonly rows = new Map<string, unknown[]>();
  strategy = () => 'all' as const;
  get = (key: string) => Promise.resolve(this.rows.get(key));
  put = (key: string, rows: unknown[]) => Promise.resolve(void this.rows.set(key, rows));
  onMutate = () => Promise.resolve(this.rows.clear());
}

let bench: LockBench;
beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());

it.each([true, false])(
  'neither answers nor learns a read inside a lock, with a data layer: %s',
  async (hasLayer) => {
    await createStock(bench);
    const cache = new MemoryCache();
    const db = drizzle(bench.server.url, { cache });
    const { module, locks } = await startWithOrm(
      hasLayer ? { transactions: drizzleTransactions('DB') } : {},
      {
        providers: [{ provide: 'DB', useValue: db }],
      },
    );
    const read = async (on: Pick<typeof db, 'select'> = db) => (await on.select().from(stock))[0].quantity;
    const sell = () =>
      db.transaction(async (tx) => {
        await tx.update(stock).set({ quantity: (await read(tx)) + 1 });
        await read(tx);
        const learnt = cache.rows.size;
        // A page puts the old row into the cache.
        return [learnt, await outsideLocks(() => read()), cache.rows.size];
      });
    try {
      const sale = () => locks.run('stock:1', sell, { transaction: hasLayer });
      expect([await sale(), await sale(), await quantityOf(bench)]).toEqual([[0, 0, 1], [0, 1, 1], 2]);
    } finally {
      await module.close();
      await db.$client.end();
    }
  },
);
