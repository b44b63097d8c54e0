import type { DataSource, FindOneOptions } from 'typeorm';
import { checkOut, sellArticle, serveCarts, type SellCart } from './cart-shop';
import { openDataSource } from './sale-shop';

serveCarts(async ({ database }) => {
  const [plain, pipelined] = [
    await openDataSource(database),
    await openDataSource(database, { pipeline: true }),
  ];
  return {
    'no lock': inTransaction(plain),
    'row locks': inTransaction(plain, { mode: 'pessimistic_write' }),
    'row locks + pipeline': inTransaction(pipelined, { mode: 'pessimistic_write' }),
  };
});

function inTransaction(dataSource: DataSource, lock?: FindOneOptions['lock']): SellCart {
  return (ids) =>
    dataSource.transaction((manager) => checkOut(manager, ids, (id) => sellArticle(manager, id, lock)));
}
