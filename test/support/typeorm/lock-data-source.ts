import type { StrategyContext } from 'nestjs-distributed-lock';
import {
  InstallDistributedLock1798156800000,
  SpeedUpDistributedLockRows1798329600000,
} from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { Order, Stock } from './stock.entity';

export interface LockDataSourceOptions {
  /** Connections in the pool. */
  readonly poolSize?: number;
  /** Further options of TypeORM's. */
  readonly more?: Readonly<Record<string, unknown>>;
}

/** A data source with the entities of the tests. */
export async function openDataSource(url: string, options: LockDataSourceOptions = {}): Promise<DataSource> {
  const dataSource = new DataSource({
    type: typeOf(url),
    url,
    entities: [Stock, Order],
    migrations: [InstallDistributedLock1798156800000, SpeedUpDistributedLockRows1798329600000],
    poolSize: options.poolSize,
    // See `withPipeline` in `pipeline-mode.ts`.
    ...(url.includes('pipeline=true') && { extra: { pipeline: true } }),
    ...options.more,
  });
  return dataSource.initialize();
}

export function typeOf(url: string): 'postgres' | 'mariadb' | 'mysql' {
  if (url.startsWith('postgres')) return 'postgres';
  return url.startsWith('mysql') ? 'mysql' : 'mariadb';
}

/** Creates the tables of the tests in an empty database. */
export async function prepareDatabase(dataSource: DataSource): Promise<void> {
  await dataSource.runMigrations();
  await dataSource.synchronize();
}

/** The context of an application that has only this data source. */
export function contextOf(dataSource: DataSource, strategy = 'typeorm'): StrategyContext {
  return { strategy, get: <T>() => dataSource as T };
}
