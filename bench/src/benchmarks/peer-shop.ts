import {
  addTransactionalDataSource,
  initializeTransactionalContext,
  StorageDriver,
  Transactional,
} from 'typeorm-transactional';
import type { LockedShop } from './locked-shop';
import { lockRow, openDataSource, sellFrom, type Stores } from './sale-shop';

/** Sells with `@Transactional()` and `pessimistic_write`. The package patches TypeORM, so it needs a process of its own. */
export async function openPeerShop(
  { database }: Stores,
  pause?: () => Promise<void>,
): Promise<Pick<LockedShop, 'sell'>> {
  initializeTransactionalContext({ storageDriver: StorageDriver.ASYNC_LOCAL_STORAGE });
  const dataSource = addTransactionalDataSource(await openDataSource(database));

  class Shop {
    @Transactional()
    async sell(id: number, buyer: string): Promise<string | undefined> {
      const { manager } = dataSource;
      const stock = await lockRow(manager, id);
      if (pause !== undefined) await pause();
      return (await sellFrom(manager, stock, [buyer]))[0];
    }
  }
  return new Shop();
}
