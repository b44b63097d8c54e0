import { Module } from '@nestjs/common';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { InstallDistributedLock1798156800000, typeormTransactions } from 'nestjs-distributed-lock/typeorm';

@Module({
  imports: [
    TypeOrmModule.forRootAsync({
      useFactory: () => ({
        type: 'postgres',
        url: process.env['DATABASE_URL'],
        autoLoadEntities: true,
        migrations: [InstallDistributedLock1798156800000], // creates the lock table
        migrationsRun: true,
      }),
    }),
    LockModule.forRootAsync({
      useFactory: () => ({
        strategy: redisLock({ url: process.env['REDIS_URL'] }),
        transactions: typeormTransactions(),
      }),
    }),
  ],
})
export class DatabaseModule {}
