import { randomUUID } from 'node:crypto';
import { openRedlock } from '../contestants/redlock';
import { sellCart } from './cart-shop';
import { serveCheckouts } from './checkout-shop';
import { openDataSource } from './sale-shop';

const TTL = 10_000;

serveCheckouts(async ({ database, redis }) => {
  const dataSource = await openDataSource(database);
  const { redlock } = await openRedlock(redis);
  return async (product) => {
    const lock = await redlock.acquire([`redlock:sale:${randomUUID()}`, `redlock:stock:${product}`], TTL);
    await dataSource.transaction((manager) => sellCart(manager, [product])).finally(() => lock.release());
  };
});
