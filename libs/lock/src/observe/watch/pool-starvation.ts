import { RECENT_MS, type CallHistory } from '../../core/diagnostics/call-history.js';
import type { CallSpec } from '../../core/call/call-spec.js';
import type { LockTracker } from '../../core/diagnostics/lock-tracker.js';
import type { PooledStrategy } from '../../contracts/internal/strategy-capabilities.js';
import type { StarvationCounts } from './model/peer-protocol.js';
import { MIN_CROWDED_MS } from './model/trouble-ranking.js';

/**
 * Describes a process whose connection pool is mostly used up by slow locked calls. Calls for other keys then wait or fail, or soon will.
 * The queue of a single key wouldn't show that.
 */
export interface Starvation {
  readonly counts: StarvationCounts;
  /** The keys that cause the shortage: each is held or awaited by a slow call that occupies one connection of the pool. */
  readonly causes: ReadonlyMap<string, 'held' | 'awaited'>;
  /** The keys whose calls wait for a connection. */
  readonly victims: ReadonlySet<string>;
}

/** Detects whether slow locked calls are using up this process's connection pool. Undefined if they aren't. */
export function starvationOf(calls: LockTracker, history: CallHistory, now: number): Starvation | undefined {
  const { causes, strategy } = slowCallsOf(calls, history, now);
  const connections = strategy?.connections ?? Infinity;
  if (causes.size <= connections / 2) return undefined;
  const victims = new Set<string>();
  // Counts the calls that got no database connection. This includes every call that has failed since a lock was last granted, however long
  // ago that was, because the next call would fail too.
  let starved = Math.max(history.failures, history.unavailable.recentRefusals(now));
  for (const { keyRequest, history: own } of calls.waiting.before(now - MIN_CROWDED_MS)) {
    const { key } = keyRequest.event;
    if (own !== history || causes.has(key)) continue;
    if (!victims.has(key) && strategy?.lacksConnection?.(key) !== true) continue;
    victims.add(key);
    starved += 1;
  }
  if (starved === 0 && causes.size < connections) return undefined;
  return { counts: { holders: causes.size, calls: starved }, causes, victims };
}

/** The calls that keep a connection for a long time: holders, and calls that wait inside the database for a holder in another process. */
function slowCallsOf(
  calls: LockTracker,
  history: CallHistory,
  now: number,
): Pick<Starvation, 'causes'> & { readonly strategy: PooledStrategy | undefined } {
  const causes = new Map<string, 'held' | 'awaited'>();
  /** The calls that have been counted already. A call with several keys uses one connection for all of them, so it must count only once. */
  const counted = new Set<CallSpec>();
  let strategy: PooledStrategy | undefined;
  for (const call of calls.holding.before(now - MIN_CROWDED_MS)) {
    const transaction = call.lease?.transaction;
    if (call.history !== history || transaction === undefined || transaction.isForeign || call.isLost)
      continue;
    causes.set(call.keyRequest.event.key, 'held');
    counted.add(call.keyRequest.call);
    strategy = call.keyRequest.strategy;
  }
  calls.waiting.forEach(({ keyRequest, history: own, startedAt }) => {
    const { key } = keyRequest.event;
    const pooled: PooledStrategy = keyRequest.strategy;
    if (own !== history || pooled.waitsWithConnection === undefined) return;
    // Decides whether this waiting call has occupied a database connection for a long time. A call that has only just begun to wait is
    // included too, if an earlier call for the same key has recently timed out. The new call then takes the earlier call's place, so a
    // connection stays occupied.
    const refusedAt = history.contended.get(key)?.openRefusalAt ?? -Infinity;
    const isSlow = now - startedAt > MIN_CROWDED_MS || now - refusedAt < RECENT_MS;
    if (!isSlow || causes.has(key) || counted.has(keyRequest.call) || !pooled.waitsWithConnection(key))
      return;
    causes.set(key, 'awaited');
    counted.add(keyRequest.call);
    strategy = pooled;
  });
  return { causes, strategy };
}
