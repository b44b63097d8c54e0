import {
  addTransactionalDataSource,
  initializeTransactionalContext,
  StorageDriver,
  wrapInTransaction,
} from 'typeorm-transactional';
import { sellCart } from './cart-shop';
import { serveCheckouts } from './checkout-shop';
import { openDataSource } from './sale-shop';

serveCheckouts(async ({ database }) => {
  initializeTransactionalContext({ storageDriver: StorageDriver.ASYNC_LOCAL_STORAGE });
  const dataSource = addTransactionalDataSource(await openDataSource(database));
  return wrapInTransaction((product: number) =>
    sellCart(dataSource.manager, [product], { mode: 'pessimistic_write' }),
  );
});
