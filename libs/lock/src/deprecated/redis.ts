import { LockConfigurationError } from '../contracts/lock-error.js';
import type { LockStrategyFactory } from '../contracts/lock-strategy.js';
import { Logger } from '../contracts/logger.js';
import { valueOf } from '../contracts/settings.js';
import { MAX_BYPASS, redisLock, type RedisLockSettings } from '../stores/redis/redis-lock.js';
import { without, withShutdownTimeout } from './options.js';

export const OLD_REDIS_OPTIONS = ['token', 'shutdownTimeout'];

const MAX_OLD_BYPASS = 10_000;

/** `redisLock()` with an old option, or with a `bypass` that only release 098ebc2 allowed. */
export function oldRedisLock(settings: RedisLockSettings): LockStrategyFactory {
  const current = {
    ...without(settings, OLD_REDIS_OPTIONS),
    ...clientTokenOf(settings),
    ...bypassOf(settings),
  };
  return withShutdownTimeout('redisLock', settings, redisLock(current));
}

function clientTokenOf({ token, clientToken = token }: RedisLockSettings): RedisLockSettings {
  if (token === undefined) return {};
  if (clientToken === token) return { clientToken };
  throw new LockConfigurationError('redisLock: token is the old name of clientToken. Give one of them.');
}

/** Lowers a `bypass` that release 098ebc2 allowed. `redisLock()` refuses all other wrong values. */
function bypassOf(settings: RedisLockSettings): RedisLockSettings {
  const bypass = valueOf(settings.bypass, 'number') as number;
  if (!Number.isInteger(bypass) || bypass <= MAX_BYPASS || bypass > MAX_OLD_BYPASS) return {};
  new Logger('DistributedLock').warn(
    `redisLock: bypass is ${MAX_BYPASS} instead of ${bypass}, because more could repeat fencing tokens after Redis lost its data.`,
  );
  return { bypass: MAX_BYPASS };
}
