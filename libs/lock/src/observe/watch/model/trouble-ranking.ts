/**
 * Decides which locks are in trouble, and puts the worst first. A list shows only some of the locks, so it must begin with those that an
 * operator should look at.
 */
import { LEADER, RECENT, STEP } from '../../../core/diagnostics/call-history.js';
import { isBehind, waitingBehind, type LockTrouble } from '../../../contracts/lock-list.js';
import { HELD_AT_LEAST } from '../../../contracts/lock-strategy.js';
import type { LockView } from './lock-view.js';
import { wasReleased } from './formatting.js';

/** A hold is stuck when it has lasted for longer than this (milliseconds), and longer than three normal ones. */
export const MIN_STUCK = 30_000;
const STUCK_FACTOR = 3;
/** A lock is crowded when calls wait for longer than this (milliseconds), and longer than two usual holds. */
export const MIN_CROWDED = 1_000;
const CROWDED_FACTOR = 2;
const RANKS: readonly LockTrouble[] = ['stuck', 'stuck behind', 'lost', 'crowded'];

/**
 * The lanes that something is wrong with, the worst first: each followed by those that are stuck behind it.
 *
 * @param strategies - the lanes of each strategy, by key
 */
export function troubled(...strategies: readonly ReadonlyMap<string, LockView>[]): readonly LockView[] {
  const found = strategies.flatMap((lanes) =>
    [...lanes.values()].flatMap((lane) => {
      const behind = isContended(lane) ? stuckBehind(lane, lanes, new Map()) : undefined;
      const trouble = behind === undefined ? troubleOf(lane) : 'stuck behind';
      return trouble === undefined ? [] : [{ ...lane, trouble, behind }];
    }),
  );
  const blocked = found.filter(({ behind }) => behind !== undefined);
  const calls = new Map(found.map((lane) => [lane, waitingBehind(lane, blocked)]));
  const sorted = found.sort(
    (one, other) =>
      rankOf(one) - rankOf(other) ||
      starvingFor(other) - starvingFor(one) ||
      (calls.get(other) ?? 0) - (calls.get(one) ?? 0) ||
      // The locks of a deadlock or of a full pool are all alike, and would take turns at the top.
      ((one.behind ?? one.starves) === undefined ? 0 : one.key.localeCompare(other.key)),
  );
  const behind = sorted.filter((lane) => lane.behind !== undefined);
  const inOrder = new Set<LockView>();
  const add = (lane: LockView): void => {
    if (inOrder.has(lane)) return;
    inOrder.add(lane);
    behind.filter((other) => isBehind(other, lane)).forEach(add);
  };
  sorted.forEach(add);
  return [...inOrder];
}

/** All lanes, so that a cut takes trouble last: those in trouble, those with the most waiters, the oldest long holds, and leaders. */
export function worstFirst(...strategies: readonly ReadonlyMap<string, LockView>[]): readonly LockView[] {
  const worst = troubled(...strategies);
  const nameOf = ({ strategy, key }: LockView): string => `${strategy} ${key}`;
  const known = new Set(worst.map(nameOf));
  const callsOf = (lane: LockView): number => (lane.isLed === true || isFollowed(lane) ? 0 : lane.waiting);
  const others = strategies
    .flatMap((lanes) => [...lanes.values()])
    .filter((lane) => !known.has(nameOf(lane)))
    .sort(
      (one, other) =>
        callsOf(other) - callsOf(one) || longHoldOf(other) - longHoldOf(one) || other.waiting - one.waiting,
    );
  return [...worst, ...others];
}

/** The age of its oldest hold, if that is over 30 seconds and no leader's. Otherwise 0. */
export function longHoldOf({ holders, isLed }: LockView): number {
  const age = Math.max(...holders.map(({ held = 0 }) => held));
  return isLed !== true && age > MIN_STUCK ? age : 0;
}

/**
 * Whether only the store can tell if a lock is stuck: no process reports its holder, or none reports a waiter for its long hold.
 *
 * @param isAlone - whether there may be processes that were not asked
 */
export function needsStore(lane: LockView, isAlone: boolean): boolean {
  if (lane.holders.length > 0) return isAlone && isStuck(lane) && !isWanted(lane);
  const isMoving = lane.waiting > 0 && lane.past.some(({ to }) => to < MIN_STUCK);
  return isWanted(lane) && !isMoving && !isFollowed(lane);
}

/** A release is the operator's own cure, and stays listed for 15 minutes. So it comes after all trouble that goes on. */
function rankOf(lane: LockView & { readonly trouble: LockTrouble }): number {
  return wasReleased(lane) ? RANKS.length : RANKS.indexOf(lane.trouble);
}

/** For how long it has been held, if it keeps a connection that other calls lack. Otherwise 0. */
function starvingFor({ starves, holders }: LockView): number {
  return starves === undefined || starves.calls === 0 ? 0 : (holders[0]?.held ?? 1);
}

function isFollowed({ queue }: LockView): boolean {
  return queue[0]?.label === LEADER;
}

function troubleOf(lane: LockView): LockTrouble | undefined {
  if (isWanted(lane) && isStuck(lane)) return 'stuck';
  // With `typeormLock()` and `quorumLock()`, a holder can't tell another server's `forceRelease()` from a loss, so that shows as lost.
  if (lane.isLost) return 'lost';
  return isCrowded(lane) ? 'crowded' : undefined;
}

/**
 * The lock that its holder waits for, if that is stuck or waits for a stuck one. So does each lock of a deadlock.
 *
 * @param passed - the locks that were looked at, and whether their holders wait for this one
 */
function stuckBehind(
  lane: LockView,
  lanes: ReadonlyMap<string, LockView>,
  passed: Map<string, boolean>,
): string | undefined {
  passed.set(lane.key, true);
  const behind = lane.waitsFor?.find((key) => {
    const next = lanes.get(key);
    if (next === undefined) return false;
    return passed.get(key) ?? (isStuck(next) || stuckBehind(next, lanes, passed) !== undefined);
  });
  passed.set(lane.key, false);
  return behind;
}

/**
 * Whether a call waits for the lock or its holder's connection, or has timed out or been skipped within the last minute. Only such a lock
 * is shown as stuck.
 */
function isWanted({ waiting, starves, waiters, usualHold, normalHold, timeouts = [] }: LockView): boolean {
  if (waiting > 0 || starves !== undefined || timeouts.some(({ to }) => to < RECENT)) return true;
  // Non-waiting calls count only if the job's usual duration is known. In its first run after a deployment it isn't.
  return (
    (usualHold ?? normalHold) !== undefined &&
    waiters.some(({ turnedAway }) => turnedAway.some((age) => age < RECENT))
  );
}

/** Also true from when one waiter has become the holder until the next one comes. */
function isContended(lane: LockView): boolean {
  return isWanted(lane) || lane.activity.waited.slice(-RECENT / STEP).some((calls) => calls > 0);
}

/** Of several holders the latest one counts, because others still get in while one is quick. A leader holds its lock for long on purpose. */
function isStuck(lane: LockView): boolean {
  const { holders, waiters, past, rate, normalHold = 0, refusedFor = 0 } = lane;
  if (lane.isLed === true) return false;
  if (holders.length === 0 || holders.some(({ label }) => label === HELD_AT_LEAST)) return false;
  // Where the store doesn't know since when, the lock is held for as long as calls wait for it or are refused, and none gets it.
  // That is so for another server's holder with `quorumLock()`, and with `typeormLock()` on MySQL and MariaDB.
  // Skipped jobs don't count as refused.
  const unserved = rate > 0 ? 0 : Math.min(longestWait(waiters), ...past.map(({ to }) => to));
  const unchanged = Math.max(refusedFor, unserved);
  const held = Math.min(...holders.map((holder) => holder.held ?? unchanged));
  return held > MIN_STUCK && held > STUCK_FACTOR * normalHold;
}

function isCrowded(lane: LockView): boolean {
  const { waiters, waiting, normalHold = 0 } = lane;
  if (lane.isLed === true || lane.isStarved === true) return false;
  if (lane.starves !== undefined || isBlocking(lane)) return true;
  const longest = longestWait(waiters);
  return waiting > 1 && longest > MIN_CROWDED && longest > CROWDED_FACTOR * normalHold;
}

/** After slow calls, and in the first run of a job, a hang takes minutes to count as stuck. Meanwhile it must not read as an all-clear. */
function isBlocking({
  holders,
  waiters,
  waiting,
  usualHold,
  normalHold = 0,
  timeouts = [],
}: LockView): boolean {
  const held = Math.min(
    ...holders.map((holder) => (holder.label === HELD_AT_LEAST ? 0 : (holder.held ?? 0))),
  );
  if (holders.length === 0 || held <= MIN_CROWDED) return false;
  if (timeouts.some(({ to }) => to < Math.min(held, RECENT))) return true;
  if (waiting > 0 && held > MIN_STUCK && (held > normalHold || longestWait(waiters) > MIN_STUCK)) return true;
  // Other servers skip the tick that began the run. Only a later tick is a sign of a hang.
  const skips = usualHold === undefined ? waiters.flatMap(({ turnedAway }) => turnedAway) : [];
  return skips.some((age) => age < Math.min(held - MIN_STUCK, RECENT));
}

function longestWait([first]: LockView['waiters']): number {
  return first?.waits[0] ?? 0;
}
