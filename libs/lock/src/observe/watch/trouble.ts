import { LEADER } from '../../core/calls/call-history.js';
import { isBehind, waitingBehind, type LockTrouble } from '../../contracts/lock-list.js';
import { HELD_AT_LEAST } from '../../contracts/lock-strategy.js';
import type { Lane } from './lane.js';

/** A hold is stuck when it has lasted for longer than this (milliseconds), and longer than three usual ones. */
export const MIN_STUCK = 30_000;
const STUCK_FACTOR = 3;
/** A lock is crowded when calls wait for longer than this (milliseconds), and longer than two usual holds. */
export const MIN_CROWDED = 1_000;
const CROWDED_FACTOR = 2;
/** How long a call that was turned away counts as waiting (milliseconds). */
export const RECENT = 60_000;
const RANKS: readonly LockTrouble[] = ['stuck', 'stuck behind', 'lost', 'crowded'];

/**
 * The lanes that something is wrong with, the worst first: each followed by those that are stuck behind it.
 *
 * @param strategies - the lanes of each strategy, by key
 */
export function troubled(...strategies: readonly ReadonlyMap<string, Lane>[]): readonly Lane[] {
  const found = strategies.flatMap((lanes) =>
    [...lanes.values()].flatMap((lane) => {
      const trouble = troubleOf(lane, lanes);
      if (trouble === undefined) return [];
      return [{ ...lane, trouble, behind: trouble === 'stuck behind' ? lane.waitsFor : undefined }];
    }),
  );
  const sorted = found.sort(
    (one, other) =>
      RANKS.indexOf(one.trouble) - RANKS.indexOf(other.trouble) ||
      waitingBehind(other, found) - waitingBehind(one, found),
  );
  const inOrder = new Set<Lane>();
  const add = (lane: Lane): void => {
    if (inOrder.has(lane)) return;
    inOrder.add(lane);
    sorted.filter((other) => isBehind(other, lane)).forEach(add);
  };
  sorted.forEach(add);
  return [...inOrder];
}

function troubleOf(lane: Lane, lanes: ReadonlyMap<string, Lane>): LockTrouble | undefined {
  if (isWanted(lane)) {
    const next = lanes.get(lane.waitsFor ?? '');
    if (next !== undefined && leadsToStuck(next, lanes, new Set([lane.key]))) return 'stuck behind';
    if (isStuck(lane)) return 'stuck';
  }
  if (lane.isLost) return 'lost';
  return isCrowded(lane) ? 'crowded' : undefined;
}

/** Whether a lock waits for a stuck one. Also true for a deadlock, whose holders wait for each other. */
function leadsToStuck(lane: Lane, lanes: ReadonlyMap<string, Lane>, passed: Set<string>): boolean {
  if (passed.has(lane.key) || isStuck(lane)) return true;
  passed.add(lane.key);
  const next = lanes.get(lane.waitsFor ?? '');
  return next !== undefined && leadsToStuck(next, lanes, passed);
}

function isWanted({ waiting, waiters, usualHold }: Lane): boolean {
  if (waiting > 0) return true;
  // Rejected calls count only if the job's usual duration is known. In its first run after a deployment it isn't.
  return usualHold !== undefined && waiters.some(({ turnedAway }) => turnedAway.some((age) => age < RECENT));
}

/** A leader holds its lock for long on purpose, and its followers wait. Where its process can't be asked, only they show it. */
function isLed({ holders, waiters }: Lane): boolean {
  const isUnknown = holders.some(({ process }) => process.isAsked === false || process.pid === 0);
  return [...holders, ...(isUnknown ? waiters : [])].some(({ label }) => label === LEADER);
}

/** Of several holders the latest one counts, because others still get in while one is quick. */
function isStuck(lane: Lane): boolean {
  const { holders, waiters, rate, usualHold = 0 } = lane;
  if (isLed(lane)) return false;
  if (holders.length === 0 || holders.some(({ label }) => label === HELD_AT_LEAST)) return false;
  // Where the store doesn't know since when, the lock is held for as long as calls wait for it, and none gets it.
  const unchanged = rate > 0 ? 0 : longestWait(waiters);
  const held = Math.min(...holders.map((holder) => holder.held ?? unchanged));
  return held > MIN_STUCK && held > STUCK_FACTOR * usualHold;
}

function isCrowded(lane: Lane): boolean {
  const { waiters, waiting, usualHold = 0 } = lane;
  if (isLed(lane)) return false;
  const longest = longestWait(waiters);
  return waiting > 1 && longest > MIN_CROWDED && longest > CROWDED_FACTOR * usualHold;
}

function longestWait([first]: Lane['waiters']): number {
  return first?.waits[0] ?? 0;
}
