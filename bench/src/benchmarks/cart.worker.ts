import 'reflect-metadata';
import { randomUUID } from 'node:crypto';
import { Injectable } from '@nestjs/common';
import { DistributedLock, type LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { FindOneOptions } from 'typeorm';
import { LOCK_OPTIONS, startShop, withRedis } from './cart-application';
import { sellCart, serveCarts, type SellCart } from './cart-shop';
import { openDataSource, StockEntity, type Stores } from './sale-shop';

serveCarts(async (stores) => {
  const mapped = { strategy: typeormLock({ resources: { stock: StockEntity } }) };
  return {
    redisLock: await openShop(stores, withRedis(stores, false)),
    takeAhead: await openShop(stores, withRedis(stores, true)),
    'cart key': await openShop(
      stores,
      { strategy: typeormLock() },
      { keysOf: keyPerCart, lock: { mode: 'pessimistic_write' } },
    ),
    'mapped rows': await openShop(stores, mapped),
    'mapped rows + pipeline': await openShop(stores, mapped, { pipeline: true }),
  };
});

function keyPerArticle(ids: readonly number[]): string[] {
  return ids.map((id) => `stock:${id}`);
}

/** Each cart is a new one, as in a shop, so its key is new to the lock table. */
function keyPerCart(): string[] {
  return [`checkout:${randomUUID()}`];
}

interface ShopOptions {
  readonly keysOf?: (ids: readonly number[]) => string[];
  /** What the method's own query locks. */
  readonly lock?: FindOneOptions['lock'];
  readonly pipeline?: boolean;
}

async function openShop(
  { database }: Stores,
  options: LockModuleOptions,
  { keysOf = keyPerArticle, lock, pipeline }: ShopOptions = {},
): Promise<SellCart> {
  const dataSource = await openDataSource(database, { pipeline });

  @Injectable()
  class Shop {
    @DistributedLock(keysOf, LOCK_OPTIONS)
    async sell(ids: readonly number[]): Promise<void> {
      await sellCart(dataSource.manager, ids, lock);
    }
  }

  return startShop(Shop, dataSource, options);
}
