import 'reflect-metadata';
import { randomUUID } from 'node:crypto';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DistributedLock, LockModule, type LockModuleOptions } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type FindOneOptions } from 'typeorm';
import { sellCart, serveCarts, type SellCart } from './cart-shop';
import { openDataSource, StockEntity, type Stores } from './sale-shop';

const WAIT_TIME = 60_000;

serveCarts(async (stores) => ({
  redisLock: await openShop(stores, withRedis(stores, false), keyPerArticle),
  takeAhead: await openShop(stores, withRedis(stores, true), keyPerArticle),
  'cart key': await openShop(stores, { strategy: typeormLock() }, keyPerCart, { mode: 'pessimistic_write' }),
  'mapped rows': await openShop(
    stores,
    { strategy: typeormLock({ resources: { stock: StockEntity } }) },
    keyPerArticle,
  ),
}));

function withRedis({ redis }: Stores, takeAhead: boolean): LockModuleOptions {
  return {
    strategy: redisLock({ url: redis, afterRestart: 'seen', takeAhead }),
    transactions: typeormTransactions(),
  };
}

function keyPerArticle(ids: readonly number[]): string[] {
  return ids.map((id) => `stock:${id}`);
}

/** Each cart is a new one, as in a shop, so its key is new to the lock table. */
function keyPerCart(): string[] {
  return [`checkout:${randomUUID()}`];
}

/** @param lock - what the method's own query locks */
async function openShop(
  { database }: Stores,
  options: LockModuleOptions,
  keysOf: (ids: readonly number[]) => string[],
  lock?: FindOneOptions['lock'],
): Promise<SellCart> {
  const dataSource = await openDataSource(database);

  @Injectable()
  class Shop {
    @DistributedLock(keysOf, { transaction: true, waitTime: WAIT_TIME })
    async sell(ids: readonly number[]): Promise<void> {
      await sellCart(dataSource.manager, ids, lock);
    }
  }

  @Module({
    imports: [LockModule.forRoot(options)],
    providers: [Shop, { provide: DataSource, useValue: dataSource }],
  })
  class ShopModule {}

  const app = await NestFactory.createApplicationContext(ShopModule, { logger: false, abortOnError: false });
  const shop = app.get(Shop);
  return (ids) => shop.sell(ids);
}
