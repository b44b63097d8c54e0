import { Module } from '@nestjs/common';
import { ConfigModule, ConfigService } from '@nestjs/config';
import { TerminusModule } from '@nestjs/terminus';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockHealthIndicator } from 'nestjs-distributed-lock/terminus';
import { HealthController } from './health.controller.js';
import { locks } from './locks.js';
import { network } from './network.js';

@Module({
  imports: [
    ConfigModule.forRoot({ isGlobal: true }),
    TypeOrmModule.forRootAsync({
      inject: [ConfigService],
      useFactory: (config: ConfigService) => ({
        type: 'postgres',
        url: config.getOrThrow<string>('DATABASE_URL'),
        autoLoadEntities: true,
        poolSize: 20,
        extra: network,
      }),
    }),
    locks,
    TerminusModule,
    // Add your modules, BullModule and ScheduleModule here.
  ],
  controllers: [HealthController],
  providers: [LockHealthIndicator],
})
export class AppModule {}
