/**
 * Hides what differs between the versions of ioredis, and throws for a version that lacks a needed feature. The application chooses the
 * version, and its other packages, such as TypeORM, may keep it at an old one.
 */
import * as ioredis from 'ioredis';
import type { Redis, RedisOptions } from 'ioredis';
import { exportOf, unsupportedPackageError } from '../../contracts/options/optional-packages.js';

/** The named export `Redis` of ioredis. It is undefined before ioredis 5.2.5, which has the class only as its default export. */
const NamedRedis = exportOf(ioredis, 'Redis') as typeof Redis | undefined;
const Client = NamedRedis ?? (exportOf(ioredis, 'default') as typeof Redis);

/** The class `Command` of ioredis. Its `checkFlag` reveals whether the installed version supports sharded Pub/Sub. */
const Command = exportOf(ioredis, 'Command') as
  | { checkFlag?(flag: string, command: string): boolean }
  | undefined;

export function newRedis(options: RedisOptions): Redis {
  return new Client(options);
}

/**
 * Checks that the installed ioredis supports sharded Pub/Sub. An older one would mistake a sharded message for the reply to a command.
 *
 * A client from a second copy of ioredis in `node_modules` is not checked, because a client doesn't reveal its version.
 *
 * @throws {LockConfigurationError} the installed ioredis is too old.
 */
export function checkShardedChannels(client: Redis): void {
  if (Command?.checkFlag?.('ENTER_SUBSCRIBER_MODE', 'ssubscribe') === false && client instanceof Client) {
    throw unsupportedPackageError(
      'redisLock()',
      'ioredis',
      "the installed one can't read the sharded channels of Redis 7",
    );
  }
}
