import type { LockStrategyFactory } from '../contracts/lock-strategy.js';
import { hasOldOption } from '../contracts/old-members.js';
import { OLD_QUORUM_OPTIONS, oldQuorumLock } from '../deprecated/quorum.js';
import {
  quorumLock as currentQuorumLock,
  type QuorumLockOptions,
  type QuorumLockSettings,
} from '../stores/quorum/quorum-lock.js';

export type {
  QuorumLockOptions,
  QuorumLockSettings,
  QuorumNodeOption,
  QuorumNodeSetting,
} from '../stores/quorum/quorum-lock.js';
export type { QuorumRedisClient } from '../contracts/old-members.js';

/**
 * A lock on most of several independent Redis masters: the Redlock algorithm, by the package `redlock`. It works while a
 * majority answers.
 *
 * Waiters poll, in no order. There is no fencing token, because masters that don't talk to each other can't agree on one.
 * Two calls can hold the lock when masters forget it: give them persistence, or keep a crashed one down for one `ttl`.
 * For most applications `redisLock()` is the better choice.
 *
 * @example
 * ```ts
 * LockModule.forRoot({
 *   strategy: quorumLock({ nodes: ['redis://one:6379', 'redis://two:6379', 'redis://three:6379'] }),
 * });
 * ```
 *
 * @throws {LockConfigurationError} an option is unknown or has a wrong value.
 * @publicApi
 */
export function quorumLock(settings: QuorumLockSettings): LockStrategyFactory;
/** The same, but numbers and switches must not be strings. It is last because `Parameters<…>` reads the last signature. */
export function quorumLock(options: QuorumLockOptions): LockStrategyFactory;
export function quorumLock(settings: QuorumLockSettings): LockStrategyFactory {
  return hasOldOption(settings, OLD_QUORUM_OPTIONS) ? oldQuorumLock(settings) : currentQuorumLock(settings);
}
