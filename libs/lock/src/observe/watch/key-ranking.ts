import type { LockState } from '../../contracts/lock-strategy.js';
import { matchesShape, type Summary } from './model/peer-protocol.js';
import { MIN_STUCK_MS } from './model/trouble-ranking.js';

/*
 * Decides which keys are checked for trouble first. No process can tell by itself that a lock is stuck, because one process holds the lock
 * while another one waits. So each process gives its keys a weight: a lost lock weighs most, then a wait, and then a hold.
 */

export const LOST_WEIGHT = 1e9;
/** The lowest weight of a key that a call waits for. Each millisecond of waiting adds 1. */
export const WANTED_WEIGHT = 1;
/**
 * A key with a lower weight can't be stuck. A leader's followers give their key exactly this weight, because they wait for days on purpose.
 */
export const MAY_BE_STUCK_WEIGHT = weightOfHold(MIN_STUCK_MS);

export function weightOfHold(held: number): number {
  return held / 1e9;
}

/** Merges the keys of all processes and of the store, and sorts them by weight. Keys that have both a waiter and a long hold come first. */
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

/** Reads `moreLongKeys` of a summary. Its shape is checked here, because a process with another release may send something else. */
export function longKeysOf({ moreLongKeys }: Summary): readonly string[] {
  return matchesShape(moreLongKeys, ['']) ? moreLongKeys : [];
}
