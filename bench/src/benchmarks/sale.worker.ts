import { openLockedShop } from './locked-shop';
import { serveSales, STOCK_ID, type Sell } from './sale-shop';

serveSales(async (stores) => {
  const ways: Record<string, Sell> = {};
  for (const way of ['redisLock', 'typeormLock', 'lockedRow'] as const) {
    const shop = await openLockedShop(way, stores);
    ways[way] = (buyer) => shop.sell(STOCK_ID, buyer);
    ways[`${way} + batch`] = async (buyer) => (await shop.sellAll(STOCK_ID, [buyer]))[0];
  }
  for (const way of ['redisLock', 'sqlLock'] as const) {
    const shop = await openLockedShop(way, stores, { transaction: false });
    ways[`${way} without transaction`] = (buyer) => shop.sell(STOCK_ID, buyer);
  }
  return ways;
});
