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
 * The strategies that support the option `takeAhead`, with which a call that has many keys locks the free ones in parallel. Each strategy
 * maps to its original `acquire` method.
 *
 * Code that wraps a strategy may change keys and options, so it must not get parallel requests. A flag on the strategy would therefore be
 * unsafe: a proxy, a spread or a subclass would inherit the flag.
 */
export const prefetchingStrategies = new WeakMap<LockStrategy, PrefetchingStrategy['acquire']>();

/**
 * Whether a call with many keys may request the free ones from this strategy in parallel. False if the application has wrapped the strategy
 * or replaced its `acquire`, because that code may change keys and options.
 */
export function canPrefetch(strategy: LockStrategy): strategy is PrefetchingStrategy {
  return prefetchingStrategies.has(strategy) && prefetchingStrategies.get(strategy) === strategy.acquire;
}
