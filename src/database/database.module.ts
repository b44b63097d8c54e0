import { Logger, Module, type OnApplicationShutdown } from '@nestjs/common';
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
import { startEmbeddedPostgres } from '../../demo/databases/embedded-postgres.js';
import { startThrowawayPostgres, type ThrowawayPostgres } from '../../demo/databases/throwaway-postgres.js';

/** The PostgreSQL of the environment, or one that lives as long as this process. */
export class Postgres implements OnApplicationShutdown {
  static async find(config: ConfigService<Environment, true>): Promise<Postgres> {
    const url = config.get('POSTGRES_URL', { infer: true });
    if (url) return new Postgres(url);
    const isEmbedded = config.get('POSTGRES_KIND') === 'embedded';
    const server = await (isEmbedded ? startEmbeddedPostgres() : startThrowawayPostgres());
    new Logger(Postgres.name).log(
      `POSTGRES_URL is not set: started ${isEmbedded ? 'the embedded PGlite on ' : ''}${server.url}, whose data is gone at the end`,
    );
    return new Postgres(server.url, server);
  }

  private constructor(
    readonly url: string,
    private readonly server?: ThrowawayPostgres,
  ) {}

  async onApplicationShutdown(): Promise<void> {
    await this.server?.stop();
  }
}

@Module({
  providers: [
    {
      provide: Postgres,
      inject: [ConfigService],
      useFactory: (config: ConfigService<Environment, true>) => Postgres.find(config),
    },
  ],
  exports: [Postgres],
})
export class PostgresModule {}

/** Connects and migrates. One server at a time, because TypeORM lets two collide. */
async function dataSourceWithMigrations(options?: DataSourceOptions): Promise<DataSource> {
  if (options?.type !== 'postgres') throw new Error('The database has no options');
  await using locks = await createLocks({ strategy: sqlLock({ url: options.url }) });
  return await locks.run('migrations', () => new DataSource(options).initialize(), { waitTime: '5m' });
}

@Module({
  imports: [
    TypeOrmModule.forRootAsync({
      imports: [PostgresModule],
      inject: [Postgres],
      useFactory: ({ url }: Postgres): TypeOrmModuleOptions => ({
        type: 'postgres',
        url,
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
