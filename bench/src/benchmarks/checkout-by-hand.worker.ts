import { sellCart } from './cart-shop';
import { serveCheckouts } from './checkout-shop';
import { openDataSource } from './sale-shop';

serveCheckouts(async ({ database }) => {
  const dataSource = await openDataSource(database);
  return (product) =>
    dataSource.transaction((manager) => sellCart(manager, [product], { mode: 'pessimistic_write' }));
});
