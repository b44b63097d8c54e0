/**
 * Logs a warning if another client has deleted a held lock from Redis, for example with FLUSHDB.
 *
 * `LockCore` reports each lock that vanishes before its lease is over, and without a reconnect in between. So the cause can't be an expiry,
 * a restart, a failover or a resent release. It is either a deletion or a forced release, and this file tells the two apart:
 * - A forced release keeps the lock's counter of fencing tokens. So if the counter is gone, the lock was deleted.
 * - A later call may have created the counter again. Then the lock was deleted unless the Pub/Sub message of a forced release arrives.
 */
import type { Logger } from '@nestjs/common';
import { printable } from '../../contracts/keys/lock-key.js';
import type { Connection } from './connection/connection.js';
import { Code } from './core/reply-parser.js';

/** Limits the warnings about deleted locks, because one command such as FLUSHDB can delete thousands of them. */
const MAX_WARNINGS_PER_MINUTE = 10;

export class DeletedLocks {
  /**
   * For each held lock that has just turned out to be missing in Redis, the Pub/Sub message that a forced release would have sent. If that
   * message arrives, no warning is logged.
   */
  private readonly awaited = new Set<string>();
  private warnedAt: readonly number[] = [];

  constructor(private readonly logger: Logger) {}

  /**
   * Warns that a held lock was deleted from Redis. It first waits for pending Pub/Sub messages, and doesn't warn if one says that the lock
   * was released by force.
   */
  async warnUnlessForced(state: string, token: string, connection: Connection): Promise<void> {
    const message = `${Code.FORCED}-${token} ${state}`;
    this.awaited.add(message);
    await connection.earlierMessages();
    if (this.awaited.delete(message) && connection.isOpen) this.warn(state);
  }

  received(message: string): void {
    if (this.awaited.size > 0) this.awaited.delete(message);
  }

  warn(state: string): void {
    const now = performance.now();
    const recent = this.warnedAt.filter((time) => time > now - 60_000);
    if (recent.length >= MAX_WARNINGS_PER_MINUTE) return;
    this.warnedAt = [...recent, now];
    this.logger.warn(
      `The key "${printable(state, Infinity)}" was deleted from Redis while its lock was held, so two holders may have run at once. ` +
        'The likely cause is cache.clear() of a cache without a namespace on the same Redis, or else FLUSHDB or eviction. ' +
        'Give the cache a namespace: see docs/stores/redis-lock.md. ' +
        'A test that flushes Redis just after a call also causes this warning, because the release is still on its way. That is harmless.',
    );
  }
}
