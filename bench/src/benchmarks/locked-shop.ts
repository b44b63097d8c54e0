import 'reflect-metadata';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DistributedLock, LockModule, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { lockedRow, typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import {
  BATCH,
  openDataSource,
  POOL_SIZE,
  sellFrom,
  StockEntity,
  type Stock,
  type Stores,
} from './sale-shop';

export type LockedWay = 'redisLock' | 'sqlLock' | 'typeormLock' | 'mapped row' | 'lockedRow';

export interface LockedShop {
  readonly dataSource: DataSource;
  sell(id: number, buyer: string): Promise<string | undefined>;
  sellAll(id: number, buyers: string[]): Promise<(string | undefined)[]>;
}

const WAIT_TIME = 60_000;

interface ShopOptions {
  /** Awaited inside the lock. */
  readonly pause?: () => Promise<void>;
  readonly waitTime?: number;
  readonly transaction?: boolean;
}

/** Starts an application that sells with the decorator. */
export async function openLockedShop(
  way: LockedWay,
  { database, redis }: Stores,
  { pause, waitTime = WAIT_TIME, transaction = true }: ShopOptions = {},
): Promise<LockedShop> {
  const dataSource = await openDataSource(database);
  const { manager } = dataSource;
  const read = (id: number): Promise<Stock> =>
    way === 'lockedRow' ? lockedRow(StockEntity) : manager.findOneByOrFail(StockEntity, { id });

  @Injectable()
  class Shop implements LockedShop {
    readonly dataSource = dataSource;

    @DistributedLock('stock:<id>', { transaction, waitTime })
    async sell(id: number, buyer: string): Promise<string | undefined> {
      const stock = await read(id);
      if (pause !== undefined) await pause();
      return (await sellFrom(manager, stock, [buyer]))[0];
    }

    @DistributedLock('stock:<id>', { transaction, waitTime, batch: BATCH })
    async sellAll(id: number, buyers: string[]): Promise<(string | undefined)[]> {
      return sellFrom(manager, await read(id), buyers);
    }
  }

  @Module({
    imports: [LockModule.forRoot({ strategy: strategyOf(way, redis), transactions: typeormTransactions() })],
    providers: [Shop, { provide: DataSource, useValue: dataSource }],
  })
  class ShopModule {}

  const app = await NestFactory.createApplicationContext(ShopModule, { logger: false, abortOnError: false });
  return app.get(Shop);
}

/** Locks may use the whole pool, as transactions by hand do. */
function strategyOf(way: LockedWay, redis: string): LockStrategyFactory {
  if (way === 'redisLock') return redisLock({ url: redis, afterRestart: 'seen' });
  if (way === 'sqlLock') return sqlLock({ dataSource: 'default' });
  return typeormLock({
    maxConnections: POOL_SIZE,
    resources: way === 'typeormLock' ? {} : { stock: StockEntity },
  });
}
