import 'reflect-metadata';
import { randomUUID } from 'node:crypto';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { sellCart } from './cart-shop';
import { serveCheckouts } from './checkout-shop';
import { openDataSource, StockEntity } from './sale-shop';

serveCheckouts(async ({ database }) => {
  const dataSource = await openDataSource(database);

  @Injectable()
  class Shop {
    @DistributedLock(['sale:<_sale>', 'stock:<product>'], { waitTime: '1m' })
    async sell(_sale: string, product: number): Promise<void> {
      await sellCart(dataSource.manager, [product]);
    }
  }

  @Module({
    imports: [LockModule.forRoot({ strategy: typeormLock({ resources: { stock: StockEntity } }) })],
    providers: [Shop, { provide: DataSource, useValue: dataSource }],
  })
  class ShopModule {}

  const app = await NestFactory.createApplicationContext(ShopModule, { logger: false, abortOnError: false });
  const shop = app.get(Shop);
  return (product) => shop.sell(randomUUID(), product);
});
