import type { LockState } from '../../contracts/lock-strategy.js';
import { isLike, type Summary } from './model/peer-protocol.js';
import { MIN_STUCK } from './model/trouble-ranking.js';

/*
 * Which keys are checked for trouble first. No process can tell alone that a lock is stuck, because one holds it and another
 * waits. So each gives its keys a weight: a loss weighs most, then a wait, then a hold.
 */

export const LOST = 1e9;
/** The least weight of a key that a call wants. Each millisecond of waiting adds 1. */
export const WANTED = 1;
/** A key with less weight is not stuck. A leader's followers give just this much, because they wait for days on purpose. */
export const MAY_BE_STUCK = weightOfHold(MIN_STUCK);

export function weightOfHold(held: number): number {
  return held / 1e9;
}

/** The keys of all processes and of the store, each once with its weight. Those that are wanted and held for long come first. */
export function candidatesOf(
  summaries: readonly Summary[],
  listed: Iterable<LockState>,
  longHeld: ReadonlySet<string>,
): ReadonlyMap<string, number> {
  const weights = new Map<string, number>();
  const weigh = (key: string, weight: number, isLong = longHeld.has(key)): void => {
    const most = Math.max(weights.get(key) ?? 0, weight, isLong ? MAY_BE_STUCK : 0);
    weights.set(key, isLong && most >= WANTED ? Number.MAX_VALUE : most);
  };
  for (const { keys } of summaries) for (const [key, weight] of keys) weigh(key, weight);
  for (const { key, holders, waiters } of listed) {
    const held = holders[0]?.heldFor ?? 0;
    weigh(key, waiters.length > 0 ? WANTED : weightOfHold(held), held > MIN_STUCK);
  }
  return new Map([...weights].sort(([, one], [, other]) => other - one));
}

/** Checked here, because the report of another release may have another shape. */
export function longKeysOf({ moreLongKeys }: Summary): readonly string[] {
  return isLike(moreLongKeys, ['']) ? moreLongKeys : [];
}
