import type { LockStrategy } from '../lock-strategy.js';

/**
 * A strategy that can tell which keys are free, so that a call with many keys can request the free ones in parallel. The answers are hints:
 * only `acquire` grants a lock.
 */
export interface PrefetchingStrategy extends LockStrategy {
  /** Whether no call of this process holds the key or waits for it. */
  isUnused(key: string): boolean;
  /** Whether the store has neither a holder nor a waiter for the key. The promise never rejects. */
  looksFree(key: string): Promise<boolean>;
}

/**
 * The strategies that have the option `takeAhead`, each with its original `acquire`. It is a map instead of a member, because a wrapper of
 * the strategy (a proxy, a spread or a subclass) would inherit a member.
 */
export const prefetchingStrategies = new WeakMap<LockStrategy, PrefetchingStrategy['acquire']>();

/**
 * Whether a strategy's keys may be prefetched. False for a wrapper of a strategy, and if the application has replaced `acquire`, because
 * either may change keys and options.
 */
export function canPrefetch(strategy: LockStrategy): strategy is PrefetchingStrategy {
  return prefetchingStrategies.has(strategy) && prefetchingStrategies.get(strategy) === strategy.acquire;
}
