import { SpeedUpDistributedLockRows1798329600000 } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { openDataSource, OrderEntity, StockEntity } from './sale-shop';

const FULL = 1_000_000_000;

/** Makes the tables, and articles from 1 on that no turn sells out. */
export async function openBooks(url: string, articles = 1): Promise<DataSource> {
  const books = await openDataSource(url, { migrations: [SpeedUpDistributedLockRows1798329600000] });
  await books.runMigrations();
  await books.synchronize();
  const stocks = Array.from({ length: articles }, (_, index) => ({ id: index + 1, quantity: FULL }));
  await books.manager.insert(StockEntity, stocks);
  return books;
}

export async function resetBooks({ manager }: DataSource): Promise<void> {
  await manager.query('DELETE FROM stock_order');
  await manager.query(`UPDATE stock SET quantity = ${FULL}`);
}

/** @throws {Error} the answers, the orders and the stock disagree: the way is disqualified. */
export async function checkBooks(
  { manager }: DataSource,
  answered: number,
  piecesPerOrder = 1,
): Promise<void> {
  const orders = await manager.count(OrderEntity);
  const sold = (await manager.find(StockEntity)).reduce((sum, { quantity }) => sum + FULL - quantity, 0);
  if (orders === answered && sold === orders * piecesPerOrder) return;
  throw new Error(`disqualified: ${answered} answers, ${orders} orders, ${sold} taken from the stock`);
}
