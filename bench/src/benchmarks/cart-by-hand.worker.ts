import type { DataSource } from 'typeorm';
import { openRedlock } from '../contestants/redlock';
import { sellCart, serveCarts, type SellCart } from './cart-shop';
import { openDataSource } from './sale-shop';

const TTL = 10_000;

serveCarts(async ({ database, redis }) => {
  const dataSource = await openDataSource(database);
  const pipelined = await openDataSource(database, { pipeline: true });
  // With its default pause of 200 ms, overlapping carts would mostly sleep.
  const { redlock } = await openRedlock(redis, { retryDelay: 10, retryJitter: 10 });
  const unlocked: SellCart = (ids) => dataSource.transaction((manager) => sellCart(manager, ids));
  return {
    'no lock': unlocked,
    'row locks': withRowLocks(dataSource),
    'row locks + pipeline': withRowLocks(pipelined),
    async redlock(ids) {
      const keys = ids.map((id) => `redlock:stock:${id}`);
      const lock = await redlock.acquire(keys, TTL);
      await unlocked(ids).finally(() => lock.release());
    },
  };
});

function withRowLocks(dataSource: DataSource): SellCart {
  return (ids) => dataSource.transaction((manager) => sellCart(manager, ids, { mode: 'pessimistic_write' }));
}
