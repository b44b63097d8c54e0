import 'reflect-metadata';
import { Injectable } from '@nestjs/common';
import { DistributedLock, type LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { LOCK_OPTIONS, startShop, withRedis } from './cart-application';
import { checkOut, sellArticle, serveCarts, type SellCart } from './cart-shop';
import { openDataSource } from './sale-shop';

serveCarts(async (stores) => {
  const ways: Record<string, SellCart> = {};
  for (const [way, options] of Object.entries({
    typeormLock: { strategy: typeormLock() },
    redisLock: withRedis(stores, true),
  })) {
    ways[way] = await openShop(await openDataSource(stores.database), options, way);
    ways[`${way} + pipeline`] = await openShop(
      await openDataSource(stores.database, { pipeline: true }),
      options,
      way,
    );
  }
  return ways;
});

/** @param name - begins the shop's keys, because the tokens of two strategies can't share a row of the lock table */
function openShop(dataSource: DataSource, options: LockModuleOptions, name: string): Promise<SellCart> {
  const { manager } = dataSource;

  @Injectable()
  class Shop {
    @DistributedLock((ids: readonly number[]) => ids.map((id) => `${name}:${id}`), LOCK_OPTIONS)
    async sell(ids: readonly number[]): Promise<void> {
      await checkOut(manager, ids, (id) => this.sellOne(id));
    }

    @DistributedLock(`${name}:<id>`, LOCK_OPTIONS)
    async sellOne(id: number): Promise<void> {
      await sellArticle(manager, id);
    }
  }

  return startShop(Shop, dataSource, options);
}
