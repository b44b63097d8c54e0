import { MikroOrmModule } from '@mikro-orm/nestjs';
import { PostgreSqlDriver } from '@mikro-orm/postgresql';
import { Module } from '@nestjs/common';
import { LockModule } from 'nestjs-distributed-lock';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { redisLock } from 'nestjs-distributed-lock/redis';
import config from './mikro-orm.config.js';
import { Stock } from './mikro-stock.entity.js';
import { StockService } from './mikro-stock.service.js';

@Module({
  imports: [
    MikroOrmModule.forRootAsync({ driver: PostgreSqlDriver, useFactory: config }),
    MikroOrmModule.forFeature([Stock]),
    LockModule.forRootAsync({
      useFactory: () => ({
        strategy: redisLock({ url: process.env['REDIS_URL'] }),
        transactions: mikroOrmTransactions(),
      }),
    }),
  ],
  providers: [StockService],
  exports: [StockService],
})
export class StockModule {}
