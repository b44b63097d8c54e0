import type { ListedLock } from '../../contracts/lock-list.js';
import type { CallHistory } from '../../core/calls/call-history.js';
import type { RunningCalls } from '../../core/calls/running-calls.js';
import type { PooledStrategy } from '../../core/calls/wait-advice.js';
import { MIN_CROWDED } from './trouble.js';

/** Slow holders keep most connections of a process, so that calls of other keys wait or fail. No queue of a key shows that. */
export interface Starvation {
  readonly counts: NonNullable<ListedLock['starves']>;
  /** The keys of those holders, one per connection. */
  readonly causes: ReadonlySet<string>;
  /** The keys whose calls wait for a connection. */
  readonly victims: ReadonlySet<string>;
}

export function starvationOf(calls: RunningCalls, history: CallHistory, now: number): Starvation | undefined {
  const causes = new Set<string>();
  let strategy: PooledStrategy | undefined;
  for (const call of calls.holding.before(now - MIN_CROWDED)) {
    const transaction = call.lease?.transaction;
    if (call.history !== history || transaction === undefined || transaction.isForeign || call.isLost)
      continue;
    causes.add(call.facts.event.key);
    strategy = call.facts.strategy;
  }
  if (causes.size <= (strategy?.connections ?? Infinity) / 2) return undefined;
  const victims = new Set<string>();
  // The failures since the last grant count at any age, because the next call would fail, too.
  let starved = Math.max(history.failures, history.unavailable.recentRefusals(now));
  for (const { facts, history: own } of calls.waiting.before(now - MIN_CROWDED)) {
    const { key } = facts.event;
    if (own !== history || causes.has(key)) continue;
    if (!victims.has(key) && strategy?.lacksConnection?.(key) !== true) continue;
    victims.add(key);
    starved += 1;
  }
  return starved === 0 ? undefined : { counts: { holders: causes.size, calls: starved }, causes, victims };
}
