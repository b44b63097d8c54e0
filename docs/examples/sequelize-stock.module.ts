import { Module } from '@nestjs/common';
import { SequelizeModule } from '@nestjs/sequelize';
import { LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { Stock } from './sequelize-stock.model.js';
import { StockService } from './sequelize-stock.service.js';

@Module({
  imports: [
    SequelizeModule.forRootAsync({
      useFactory: () => ({ uri: process.env['DATABASE_URL'], models: [Stock], logging: false }),
    }),
    SequelizeModule.forFeature([Stock]),
    LockModule.forRootAsync({
      useFactory: () => ({
        strategy: redisLock({ url: process.env['REDIS_URL'] }),
        transactions: sequelizeTransactions(),
      }),
    }),
  ],
  providers: [StockService],
  exports: [StockService],
})
export class StockModule {}
