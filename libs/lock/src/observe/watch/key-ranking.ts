import type { LockState } from '../../contracts/lock-strategy.js';
import { matchesShape, type Summary } from './model/peer-protocol.js';
import { MIN_STUCK_MS } from './model/trouble-ranking.js';

/*
 * Decides which keys are checked for trouble first. No process can tell by itself that a lock is stuck, because one process holds the lock
 * while another one waits. So each process gives its keys an urgency score, the **weight**. A lost lock scores highest, then a lock that a
 * call waits for, and then a lock that is merely held.
 */

export const LOST_WEIGHT = 1e9;
/**
 * The urgency score (weight) of a key at the moment when a call begins to wait for it. Each millisecond of waiting adds 1. Keys with higher
 * scores are checked for trouble first.
 */
export const WANTED_WEIGHT = 1;
/**
 * The lowest urgency score (weight) that a stuck lock can have. It is the score of a lock that has been held for 30 seconds. Keys with
 * higher scores are checked for trouble first.
 *
 * A call that waits to become the leader (`LockService.lead`) also gives its key just this score, because it waits for days on purpose.
 */
export const MAY_BE_STUCK_WEIGHT = weightOfHold(MIN_STUCK_MS);

export function weightOfHold(held: number): number {
  return held / 1e9;
}

/**
 * Returns the keys that the processes and the store have reported, in the order in which they should be checked for trouble. Each key maps
 * to its urgency score (weight). Keys come first if they have been held for over 30 seconds while a call waits for them.
 */
export function candidatesOf(
  summaries: readonly Summary[],
  listed: Iterable<LockState>,
  longHeld: ReadonlySet<string>,
): ReadonlyMap<string, number> {
  const weights = new Map<string, number>();
  const weigh = (key: string, weight: number, isLong = longHeld.has(key)): void => {
    const most = Math.max(weights.get(key) ?? 0, weight, isLong ? MAY_BE_STUCK_WEIGHT : 0);
    weights.set(key, isLong && most >= WANTED_WEIGHT ? Number.MAX_VALUE : most);
  };
  for (const { keys } of summaries) for (const [key, weight] of keys) weigh(key, weight);
  for (const { key, holders, waiters } of listed) {
    const held = holders[0]?.heldFor ?? 0;
    weigh(key, waiters.length > 0 ? WANTED_WEIGHT : weightOfHold(held), held > MIN_STUCK_MS);
  }
  return new Map([...weights].sort(([, one], [, other]) => other - one));
}

/**
 * Reads `moreLongKeys` from a process's response: the keys that the process has held for over 30 seconds, but has listed only by name. The
 * field's type is checked, because a process with another release of the library may send something else.
 */
export function longKeysOf({ moreLongKeys }: Summary): readonly string[] {
  return matchesShape(moreLongKeys, ['']) ? moreLongKeys : [];
}
