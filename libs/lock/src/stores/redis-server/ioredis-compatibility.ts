/**
 * Hides what differs between the versions of ioredis, and throws for a version that lacks a needed feature. The application chooses the
 * version, and its other packages, such as TypeORM, may keep it at an old one.
 */
import * as ioredis from 'ioredis';
import type { Redis, RedisOptions } from 'ioredis';
import { exportOf, unsupportedPackageError } from '../../contracts/options/optional-packages.js';

/** Undefined before version 5.2.5, where the class is only the default export. */
const NamedRedis = exportOf(ioredis, 'Redis') as typeof Redis | undefined;
const Client = NamedRedis ?? (exportOf(ioredis, 'default') as typeof Redis);

/** What tells the versions apart. */
const Command = exportOf(ioredis, 'Command') as
  | { checkFlag?(flag: string, command: string): boolean }
  | undefined;

export function newRedis(options: RedisOptions): Redis {
  return new Client(options);
}

/**
 * A client of another copy of the package passes, because nothing on it leads to that copy.
 *
 * @throws {LockConfigurationError} the client would take the message of a sharded channel for the reply to a command.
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
