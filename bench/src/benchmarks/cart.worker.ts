import 'reflect-metadata';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { sellCart, serveCarts, type SellCart } from './cart-shop';
import { openDataSource, type Stores } from './sale-shop';

const WAIT_TIME = 60_000;

serveCarts(async (stores) => ({
  redisLock: await openShop(stores, false),
  takeAhead: await openShop(stores, true),
}));

async function openShop({ database, redis }: Stores, takeAhead: boolean): Promise<SellCart> {
  const dataSource = await openDataSource(database);
  const keysOf = (ids: readonly number[]): string[] => ids.map((id) => `stock:${id}`);

  @Injectable()
  class Shop {
    @DistributedLock(keysOf, { transaction: true, waitTime: WAIT_TIME })
    async sell(ids: readonly number[]): Promise<void> {
      await sellCart(dataSource.manager, ids);
    }
  }

  const strategy = redisLock({ url: redis, takeAhead });

  @Module({
    imports: [LockModule.forRoot({ strategy, transactions: typeormTransactions() })],
    providers: [Shop, { provide: DataSource, useValue: dataSource }],
  })
  class ShopModule {}

  const app = await NestFactory.createApplicationContext(ShopModule, { logger: false, abortOnError: false });
  const shop = app.get(Shop);
  return (ids) => shop.sell(ids);
}
