import 'reflect-metadata';
import { Injectable } from '@nestjs/common';
import { DistributedLock, type LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { keyPerArticle, LOCK_OPTIONS, startShop, withRedis } from './cart-application';
import { checkOut, sellArticle, serveCarts, type SellCart } from './cart-shop';
import { openDataSource } from './sale-shop';

serveCarts(async (stores) => {
  const ways: Record<string, SellCart> = {};
  for (const [way, options] of Object.entries({
    typeormLock: { strategy: typeormLock() },
    redisLock: withRedis(stores, true),
  })) {
    ways[way] = await openShop(await openDataSource(stores.database), options);
    ways[`${way} + pipeline`] = await openShop(
      await openDataSource(stores.database, { pipeline: true }),
      options,
    );
  }
  return ways;
});

function openShop(dataSource: DataSource, options: LockModuleOptions): Promise<SellCart> {
  const { manager } = dataSource;

  @Injectable()
  class Shop {
    @DistributedLock(keyPerArticle, LOCK_OPTIONS)
    async sell(ids: readonly number[]): Promise<void> {
      await checkOut(manager, ids, (id) => this.sellOne(id));
    }

    @DistributedLock('stock:<id>', LOCK_OPTIONS)
    async sellOne(id: number): Promise<void> {
      await sellArticle(manager, id);
    }
  }

  return startShop(Shop, dataSource, options);
}
