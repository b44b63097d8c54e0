import type { ConfigService } from '@nestjs/config';
import { type LockModuleOptions, type LockStrategyFactory, memoryLock } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import type { Environment, LockStrategyName } from './config/environment.js';
import { Stock } from './stock/stock.entity.js';

/** Only this function knows the strategy. The rest of the shop stays the same with each of them. */
export function lockOptions(config: ConfigService<Environment, true>): LockModuleOptions {
  const strategies: Record<LockStrategyName, () => LockStrategyFactory> = {
    memory: () => memoryLock(),
    redis: () => redisLock({ url: config.get('REDIS_URL') }),
    quorum: () => quorumLock({ nodes: config.get<string>('REDIS_URLS').split(',') }),
    sql: () => sqlLock({ url: config.get('POSTGRES_URL') }),
    typeorm: () => typeormLock({ resources: { stock: Stock } }),
  };
  return {
    strategy: strategies[config.get('LOCK_STRATEGY', { infer: true })](),
    transactions: typeormTransactions(),
    defaults: { waitTime: config.get('LOCK_WAIT_TIME') },
  };
}
