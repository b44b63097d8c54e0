import { Module } from '@nestjs/common';
import { ConfigService } from '@nestjs/config';
import { TypeOrmModule, type TypeOrmModuleOptions } from '@nestjs/typeorm';
import { createLocks } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { InstallDistributedLock1798156800000 } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type DataSourceOptions } from 'typeorm';
import type { Environment } from '../config/environment.js';
import { Settlement } from '../settlement/settlement.entity.js';
import { StockOrder } from '../stock/stock-order.entity.js';
import { Stock } from '../stock/stock.entity.js';
import { CreateShop1700000000000 } from './create-shop.migration.js';

/** Connects and migrates. One server at a time, because TypeORM lets two collide. */
async function dataSourceWithMigrations(options?: DataSourceOptions): Promise<DataSource> {
  if (options?.type !== 'postgres') throw new Error('The database has no options');
  await using locks = await createLocks({ strategy: sqlLock({ url: options.url }) });
  return await locks.run('migrations', () => new DataSource(options).initialize(), { waitTime: '5m' });
}

@Module({
  imports: [
    TypeOrmModule.forRootAsync({
      inject: [ConfigService],
      useFactory: (config: ConfigService<Environment, true>): TypeOrmModuleOptions => ({
        type: 'postgres',
        url: config.get('POSTGRES_URL'),
        applicationName: 'shop',
        entities: [Stock, StockOrder, Settlement],
        migrations: [CreateShop1700000000000, InstallDistributedLock1798156800000],
        migrationsRun: true,
        retryAttempts: 5,
        retryDelay: 1_000,
      }),
      dataSourceFactory: dataSourceWithMigrations,
    }),
  ],
})
export class DatabaseModule {}
