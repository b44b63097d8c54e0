import { openPeerShop } from './peer-shop';
import { PEER, serveSales, STOCK_ID } from './sale-shop';

serveSales(async (stores) => {
  const shop = await openPeerShop(stores);
  return { [PEER]: (buyer: string) => shop.sell(STOCK_ID, buyer) };
});
