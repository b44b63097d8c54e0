import type { DataSource, EntityManager } from 'typeorm';
import { open as openRedlock } from '../contestants/redlock';
import {
  BATCH,
  lockRow,
  noteRun,
  openDataSource,
  sellFrom,
  serveSales,
  STOCK_ID,
  StockEntity,
  type Sell,
  type Stock,
} from './sale-shop';

const TTL = 10_000;

serveSales(async ({ database, redis }) => {
  const dataSource = await openDataSource(database);
  const redlock = await openRedlock({ url: redis, ttl: TTL, bypass: 0 });
  const sellWith =
    (read: (manager: EntityManager) => Promise<Stock>): Sell =>
    (buyer) =>
      dataSource.transaction(async (manager) => (await sellFrom(manager, await read(manager), [buyer]))[0]);
  const bySql = await oneStatement(dataSource);
  const unlocked = sellWith((manager) => manager.findOneByOrFail(StockEntity, { id: STOCK_ID }));
  return {
    'no lock': unlocked,
    'row lock': sellWith(lockRow),
    async redlock(buyer) {
      let sale: string | undefined;
      await redlock.run(`redlock:stock:${STOCK_ID}`, async () => void (sale = await unlocked(buyer)));
      return sale;
    },
    'batch by hand': batchByHand(dataSource),
    'one statement': (buyer) => bySql(buyer).finally(() => noteRun(1)),
  };
});

/** One transaction at a time, for all buyers that wait when it has the row. It has no time limit, and no buyer can leave. */
function batchByHand(dataSource: DataSource): Sell {
  const waiting: { readonly buyer: string; answer(sale: Promise<string | undefined>): void }[] = [];
  let isRunning = false;
  const run = async (): Promise<void> => {
    for (isRunning = true; waiting.length > 0;) {
      let calls: typeof waiting | undefined;
      const sales = dataSource.transaction(async (manager) => {
        const stock = await lockRow(manager);
        calls = waiting.splice(0, BATCH);
        const buyers = calls.map(({ buyer }) => buyer);
        return sellFrom(manager, stock, buyers);
      });
      await sales.catch(() => undefined);
      (calls ?? waiting.splice(0)).forEach((call, index) => call.answer(sales.then((all) => all[index])));
    }
    isRunning = false;
  };
  return (buyer) =>
    new Promise((answer) => {
      waiting.push({ buyer, answer });
      if (!isRunning) void run();
    });
}

/** The whole sale in the database, so no round trip holds the row. MySQL needs a procedure to write two tables. */
async function oneStatement(dataSource: DataSource): Promise<Sell> {
  const take = `UPDATE stock SET quantity = quantity - 1 WHERE id = ${STOCK_ID} AND quantity > 0`;
  if (dataSource.options.type === 'postgres') {
    const sql = `WITH sold AS (${take} RETURNING id) INSERT INTO stock_order (buyer) SELECT $1 FROM sold RETURNING buyer`;
    return async (buyer) => (await dataSource.query<{ buyer: string }[]>(sql, [buyer]))[0]?.buyer;
  }
  const name = `sell_${process.pid}`;
  await dataSource.query(`CREATE PROCEDURE ${name}(who varchar(64)) BEGIN
    DECLARE sold int;
    START TRANSACTION;
    ${take};
    SET sold = ROW_COUNT();
    IF sold = 1 THEN INSERT INTO stock_order (buyer) VALUES (who); END IF;
    COMMIT;
    SELECT IF(sold = 1, who, NULL) AS buyer;
  END`);
  return async (buyer) =>
    (await dataSource.query<{ buyer: string }[][]>(`CALL ${name}(?)`, [buyer]))[0]?.[0]?.buyer;
}
