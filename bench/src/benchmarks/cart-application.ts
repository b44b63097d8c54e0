/** The Nest application of the benchmarks that sell carts with the library. */
import { Module, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { LockModule, type LockModuleOptions } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import type { SellCart } from './cart-shop';
import type { Stores } from './sale-shop';

export const LOCK_OPTIONS = { transaction: true, waitTime: 60_000 };

export function withRedis({ redis }: Stores, takeAhead: boolean): LockModuleOptions {
  return {
    strategy: redisLock({ url: redis, afterRestart: 'seen', takeAhead }),
    transactions: typeormTransactions(),
  };
}

export async function startShop(
  Shop: Type<{ readonly sell: SellCart }>,
  dataSource: DataSource,
  options: LockModuleOptions,
): Promise<SellCart> {
  @Module({
    imports: [LockModule.forRoot(options)],
    providers: [Shop, { provide: DataSource, useValue: dataSource }],
  })
  class ShopModule {}

  const app = await NestFactory.createApplicationContext(ShopModule, { logger: false, abortOnError: false });
  const shop = app.get(Shop);
  return (ids) => shop.sell(ids);
}
