import type { LockStrategyFactory } from '../contracts/lock-strategy.js';
import { hasOldOption } from '../contracts/old-members.js';
import { valueOf } from '../contracts/settings.js';
import { OLD_REDIS_OPTIONS, oldRedisLock } from '../deprecated/redis.js';
import {
  MAX_BYPASS,
  redisLock as currentRedisLock,
  type RedisLockOptions,
  type RedisLockSettings,
} from '../stores/redis/redis-lock.js';

export type { RedisLockOptions, RedisLockSettings } from '../stores/redis/redis-lock.js';
export type { RedisClient } from '../stores/redis/connection/connection-source.js';
export type { RedisSettings } from '../stores/redis-server/redis-address.js';

/**
 * A lock for any number of servers. Calls get it in order of arrival, and each release wakes the next one by a message.
 * Needs Redis 6 or later and the package `ioredis`.
 *
 * @throws {LockConfigurationError} an option has a wrong value.
 * @publicApi
 */
export function redisLock(settings: RedisLockSettings): LockStrategyFactory;
/** The same, but numbers and switches must not be strings. It is last because `Parameters<…>` reads the last signature. */
export function redisLock(options: RedisLockOptions): LockStrategyFactory;
export function redisLock(settings: RedisLockSettings): LockStrategyFactory {
  const bypass = valueOf(settings?.bypass, 'number');
  const isOld =
    hasOldOption(settings, OLD_REDIS_OPTIONS) || (typeof bypass === 'number' && bypass > MAX_BYPASS);
  return isOld ? oldRedisLock(settings) : currentRedisLock(settings);
}
