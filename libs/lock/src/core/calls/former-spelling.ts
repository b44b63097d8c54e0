/**
 * A store may have a `holdAtLeast` under a key as it was typed, such as `job:dailyReport`: 0.14.0 stored it so, and it can last 24 days.
 * A call with `holdAtLeast` must not repeat that work. So it first takes that spelling, and releases it at once.
 */
import { LockBusyError, tellWholeWait } from '../../contracts/lock-error.js';
import {
  releaseLease,
  type LockRequest,
  type LockStrategy,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { withLowerCaseUuids } from '../../contracts/stored-key.js';
import { currentFrame } from '../tree/frames.js';
import { lenderOf } from '../tree/lending.js';
import type { CallKey } from './call-keys.js';

/** Undefined if it is the stored key, if a call around holds it, or if the store forgets its locks with the process. */
export function formerSpellingOf({ key, typed }: CallKey, strategy: LockStrategy): string | undefined {
  if (key === typed || strategy.traits.scope === 'process') return undefined;
  const former = withLowerCaseUuids(typed);
  return former === key || lenderOf(currentFrame(), strategy, former) !== undefined ? undefined : former;
}

/** Stands in for `strategy.acquire(request)`. Both spellings share its `waitTime`. */
export async function acquireAfter(
  former: string,
  strategy: LockStrategy,
  request: LockRequest,
): Promise<StrategyLease> {
  const askedAt = performance.now();
  const passed = await strategy.acquire({
    ...request,
    key: former,
    holdAtLeast: 0,
    isFixedJobKey: undefined,
  });
  await releaseLease(passed, false);
  const waitTime = Math.max(0, request.waitTime - (performance.now() - askedAt));
  try {
    return await strategy.acquire({ ...request, waitTime, isRestOfWait: true });
  } catch (error) {
    if (error instanceof LockBusyError) tellWholeWait(error, performance.now() - askedAt);
    throw error;
  }
}
