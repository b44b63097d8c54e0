import type { LockStrategy } from '../lock-strategy.js';

/** A strategy that tells which keys are free. Its answers are hints: only `acquire` grants a lock. */
export interface KeyReader extends LockStrategy {
  /** Whether no call of this process holds the key or waits for it. */
  isUnused(key: string): boolean;
  /** Whether the store has neither a holder nor a waiter. It never rejects. */
  looksFree(key: string): Promise<boolean>;
}

/** The strategies with `takeAhead`, and their own `acquire`. No member, because a proxy, a spread or a subclass would pass that on. */
export const strategiesAhead = new WeakMap<LockStrategy, KeyReader['acquire']>();

/** False for a wrapper, and if the application has replaced `acquire`, because both may change keys and options. */
export function takesAhead(strategy: LockStrategy): strategy is KeyReader {
  return strategiesAhead.has(strategy) && strategiesAhead.get(strategy) === strategy.acquire;
}
