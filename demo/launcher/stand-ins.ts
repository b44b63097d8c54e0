import { type DynamicModule, Module, type Type } from '@nestjs/common';
import { ConfigService } from '@nestjs/config';
import {
  LockModule,
  type LockModuleOptions,
  type LockRequest,
  LockStrategy,
  type LockTraits,
  type LockTransactions,
  type StrategyLease,
  type TransactionRequest,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { DataSource } from 'typeorm';
import type { Environment } from '../../src/config/environment.js';
import { lockOptions } from '../../src/lock-options.js';

export interface StandIns {
  readonly withoutLock: boolean;
  readonly withoutTransactions: boolean;
  /** Skips the ten seconds that `redisLock()` waits for a Redis that has just started, as that of a demo has. */
  readonly withoutRedisWait: boolean;
}

/**
 * Replaces the `LockModule` among the application's imports, as `overrideModule` does in a test. So the application needs no switch
 * for the demo, and the demo no copy of its root module.
 */
export function useStandIns(
  application: Type,
  { withoutLock, withoutTransactions, withoutRedisWait }: StandIns,
): void {
  const imports = Reflect.getMetadata('imports', application) as DynamicModule[];
  const index = imports.findIndex(({ module }) => module === LockModule);
  if (index === -1)
    throw new Error(`The launcher expects LockModule among the imports of ${application.name}.`);
  const replacement = LockModule.forRootAsync({
    inject: [ConfigService, DataSource],
    useFactory: (config: ConfigService<Environment, true>, dataSource: DataSource): LockModuleOptions => ({
      ...lockOptions(config),
      ...(withoutLock && { strategy: () => new NoLock() }),
      ...(withoutRedisWait && {
        strategy: redisLock({ url: config.get('REDIS_URL'), afterRestart: 'seen' }),
      }),
      ...(withoutTransactions && { transactions: () => new NoTransactions(dataSource) }),
    }),
  });
  Module({ imports: imports.with(index, replacement) })(application);
}

/** Lets all calls in at once, to show what happens without a lock: the shop oversells. */
class NoLock extends LockStrategy {
  // The least that a strategy can promise.
  readonly traits: LockTraits = { scope: 'process', order: 'none', fencing: false };

  acquire({ key }: LockRequest): Promise<StrategyLease> {
    return Promise.resolve({
      key,
      token: undefined,
      signal: new AbortController().signal,
      remaining: Infinity,
      extend: () => Promise.resolve(),
      release: () => Promise.resolve(),
    });
  }
}

/**
 * For the embedded database, whose connections share one session. While one of them has a transaction, the others wait.
 *
 * - A transaction around the call would keep the buyers apart even without a lock.
 * - The one that `save()` begins by itself breaks other queries. After its commit, PGlite's server takes the messages of the waiting
 *   connections in turns, so queries fail or get the wrong answer.
 */
class NoTransactions implements LockTransactions {
  constructor(dataSource: DataSource) {
    // `save()` begins no transaction if the driver says that it has none.
    dataSource.driver.transactionSupport = 'none';
  }

  run<T>(_request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    return work();
  }

  isActive(): boolean {
    return false;
  }
}
