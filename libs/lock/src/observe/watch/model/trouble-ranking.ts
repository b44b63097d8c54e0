/**
 * Decides which locks are in trouble, and puts the worst first. A list shows only some of the locks, so it must begin with those that an
 * operator should look at.
 */
import { isLeaderReport } from '../../../core/call/call-spec.js';
import { RECENT_MS, STEP } from '../../../core/diagnostics/call-history.js';
import { isBehind, waitingBehind, type LockTrouble } from '../../../contracts/lock-list.js';
import type { LockView } from './lock-view.js';
import { wasReleased } from './formatting.js';

/**
 * A lock can be reported as stuck only once its holder has had it for longer than this. The holder must also have had it for more than
 * three times the normal holding time.
 */
export const MIN_STUCK_MS = 30_000;
const STUCK_FACTOR = 3;
/** A lock's queue is reported as "crowded" only once its longest wait exceeds this time, and also twice the lock's normal holding time. */
export const MIN_CROWDED_MS = 1_000;
const CROWDED_FACTOR = 2;
const RANKS: readonly LockTrouble[] = ['stuck', 'stuck behind', 'lost', 'crowded'];

/**
 * Returns the locks that are in trouble, the worst first. Each lock is followed by the locks that are stuck behind it.
 *
 * @param strategies - for each strategy, the state of its locks by key
 */
export function findTroubled(...strategies: readonly ReadonlyMap<string, LockView>[]): readonly LockView[] {
  const found = strategies.flatMap((views) =>
    [...views.values()].flatMap((view) => {
      const behind = isContended(view) ? stuckBehind(view, views, new Map()) : undefined;
      const trouble = behind === undefined ? troubleOf(view) : 'stuck behind';
      return trouble === undefined ? [] : [{ ...view, trouble, behind }];
    }),
  );
  const blocked = found.filter(({ behind }) => behind !== undefined);
  const calls = new Map(found.map((view) => [view, waitingBehind(view, blocked)]));
  const sorted = found.sort(
    (one, other) =>
      rankOf(one) - rankOf(other) ||
      starvingFor(other) - starvingFor(one) ||
      (calls.get(other) ?? 0) - (calls.get(one) ?? 0) ||
      // If two locks are equally serious, sort them by key, so that they don't swap places with each update of the dashboard. Such ties are
      // common among the locks of one deadlock, and among locks that together use up a connection pool.
      ((one.behind ?? one.starves) === undefined ? 0 : one.key.localeCompare(other.key)),
  );
  const behind = sorted.filter((view) => view.behind !== undefined);
  const inOrder = new Set<LockView>();
  const add = (view: LockView): void => {
    if (inOrder.has(view)) return;
    inOrder.add(view);
    behind.filter((other) => isBehind(other, view)).forEach(add);
  };
  sorted.forEach(add);
  return [...inOrder];
}

/**
 * Sorts all locks by importance, so that a truncated list keeps those that matter. Locks in trouble come first, then those with the most
 * waiters, then those that have been held for over 30 seconds, the oldest first, and then the locks of leaders.
 */
export function sortWorstFirst(...strategies: readonly ReadonlyMap<string, LockView>[]): readonly LockView[] {
  const worst = findTroubled(...strategies);
  const nameOf = ({ strategy, key }: LockView): string => `${strategy} ${key}`;
  const known = new Set(worst.map(nameOf));
  const callsOf = (view: LockView): number =>
    view.isLed === true || hasLeaderCandidate(view) ? 0 : view.waiting;
  const others = strategies
    .flatMap((views) => [...views.values()])
    .filter((view) => !known.has(nameOf(view)))
    .sort(
      (one, other) =>
        callsOf(other) - callsOf(one) || longHoldOf(other) - longHoldOf(one) || other.waiting - one.waiting,
    );
  return [...worst, ...others];
}

/**
 * For how many milliseconds the oldest holder has had the lock. Returns 0 if that is 30 seconds or less, or if the holder is a leader,
 * which keeps its lock on purpose.
 */
export function longHoldOf({ holders, isLed }: LockView): number {
  const age = Math.max(...holders.map(({ held = 0 }) => held));
  return isLed !== true && age > MIN_STUCK_MS ? age : 0;
}

/**
 * Whether the processes' reports are not enough to tell if a lock is stuck, so that the store must be asked. There are two cases:
 * - Calls are trying to get the lock, but no process reports a holder.
 * - The lock has been held for far too long, and no waiting call is known. A process that wasn't queried may have one.
 *
 * @param isAlone - whether there may be other processes that were not queried
 */
export function needsStore(view: LockView, isAlone: boolean): boolean {
  if (view.holders.length > 0) return isAlone && isStuck(view) && !isWanted(view);
  const isMoving = view.waiting > 0 && view.past.some(({ to }) => to < MIN_STUCK_MS);
  return isWanted(view) && !isMoving && !hasLeaderCandidate(view);
}

/** A lock that an operator has released by force stays listed as lost for 15 minutes. It is ranked after all trouble that still goes on. */
function rankOf(view: LockView & { readonly trouble: LockTrouble }): number {
  return wasReleased(view) ? RANKS.length : RANKS.indexOf(view.trouble);
}

/**
 * Ranks the locks whose calls use up a connection pool. If other calls are waiting for a connection, the result is for how long the lock
 * has been held. Before that, a full pool is only worse than a crowded lock. The result is 0 for all other locks.
 */
function starvingFor({ starves, holders, trouble }: LockView): number {
  if (starves === undefined) return 0;
  return starves.calls > 0 ? (holders[0]?.held ?? 1) : Number(trouble === 'crowded');
}

function hasLeaderCandidate({ queue }: LockView): boolean {
  return isLeaderReport(queue[0]);
}

function troubleOf(view: LockView): LockTrouble | undefined {
  if (isWanted(view) && isStuck(view)) return 'stuck';
  // This can include a lock that another server has released on purpose, with `forceRelease()`. With `typeormLock()` and `quorumLock()`,
  // the holder doesn't learn why its lock is gone, so that looks like any other lost lock.
  if (view.isLost) return 'lost';
  return isCrowded(view) ? 'crowded' : undefined;
}

/**
 * Returns the key of the lock that blocks this lock's holder. For example, the holder of A waits for B, and B is stuck: the result is B.
 * The result is also B if B's holder is itself blocked in this way, or if the waits form a cycle (a deadlock).
 *
 * @param visited - the keys that the recursion has seen. A key maps to true while it is on the current path, so reaching it again means a
 *   deadlock.
 */
function stuckBehind(
  view: LockView,
  views: ReadonlyMap<string, LockView>,
  visited: Map<string, boolean>,
): string | undefined {
  visited.set(view.key, true);
  const behind = view.waitsFor?.find((key) => {
    const next = views.get(key);
    if (next === undefined) return false;
    return visited.get(key) ?? (isStuck(next) || stuckBehind(next, views, visited) !== undefined);
  });
  visited.set(view.key, false);
  return behind;
}

/**
 * Whether other calls need this lock. A lock that no other call needs is never shown as stuck, however long it is held. It is needed if:
 * - a call waits for the lock, or for the database connection that its holder occupies, or
 * - a call has timed out or been skipped in the last minute, because the lock was busy.
 */
function isWanted({ waiting, starves, waiters, usualHold, normalHold, timeouts = [] }: LockView): boolean {
  if (waiting > 0 || starves !== undefined || timeouts.some(({ to }) => to < RECENT_MS)) return true;
  // A job skips its run if the lock is busy. Treat a recent skip as a sign that the lock is needed, but only if the job's usual duration is
  // known. Otherwise a long first run after a deployment would be shown as stuck.
  return (
    (usualHold ?? normalHold) !== undefined &&
    waiters.some(({ turnedAway }) => turnedAway.some((age) => age < RECENT_MS))
  );
}

/**
 * Whether other calls need the lock now, or have waited for it in the last minute. Counting past waits keeps the result stable in the
 * moment after one waiter has got the lock, and before the next one arrives.
 */
function isContended(view: LockView): boolean {
  return isWanted(view) || view.activity.waited.slice(-RECENT_MS / STEP).some((calls) => calls > 0);
}

/**
 * Whether a lock has been held for far too long. If several calls hold the lock at once (the option `limit`), only the newest holder is
 * checked, because other calls still get in while any holder is quick. The winner of a leader election is never stuck, because it keeps its
 * lock on purpose.
 */
function isStuck(view: LockView): boolean {
  const { holders, waiters, past, rate, normalHold = 0, refusedFor = 0 } = view;
  if (view.isLed === true) return false;
  if (holders.length === 0 || holders.some(({ closedBy }) => closedBy === 'holdAtLeast')) return false;
  // Estimates for how long a call on another server has held the lock, in case the store doesn't know. `quorumLock()` doesn't record that
  // time, and neither does `typeormLock()` on MySQL and MariaDB. The estimate (`unchanged`) is for how long other calls have been failing
  // to get the lock. A job that skips its run doesn't add to the estimate.
  const unserved = rate > 0 ? 0 : Math.min(longestWait(waiters), ...past.map(({ to }) => to));
  const unchanged = Math.max(refusedFor, unserved);
  const held = Math.min(...holders.map((holder) => holder.held ?? unchanged));
  return held > MIN_STUCK_MS && held > STUCK_FACTOR * normalHold;
}

function isCrowded(view: LockView): boolean {
  const { waiters, waiting, normalHold = 0 } = view;
  if (view.isLed === true || view.isStarved === true) return false;
  if (view.starves !== undefined || isBlocking(view)) return true;
  const longest = longestWait(waiters);
  return waiting > 1 && longest > MIN_CROWDED_MS && longest > CROWDED_FACTOR * normalHold;
}

/**
 * Whether a holder is blocking other calls, even though it has not had the lock long enough to be shown as stuck. The dashboard then shows
 * the lock as crowded, so that it doesn't claim that all is well.
 *
 * Recognizing a stuck lock can take minutes: in a job's first run, or if earlier slow calls have made long holding times look normal.
 */
function isBlocking({
  holders,
  waiters,
  waiting,
  usualHold,
  normalHold = 0,
  timeouts = [],
}: LockView): boolean {
  const held = Math.min(
    ...holders.map((holder) => (holder.closedBy === 'holdAtLeast' ? 0 : (holder.held ?? 0))),
  );
  if (holders.length === 0 || held <= MIN_CROWDED_MS) return false;
  if (timeouts.some(({ to }) => to < Math.min(held, RECENT_MS))) return true;
  if (waiting > 0 && held > MIN_STUCK_MS && (held > normalHold || longestWait(waiters) > MIN_STUCK_MS))
    return true;
  // Checks whether a job's skipped runs show that its holder hangs. When one server starts a scheduled job, all other servers skip that
  // run, which is normal. So a skip is a sign of a hang only if it came over 30 seconds after the holder had started.
  const skips = usualHold === undefined ? waiters.flatMap(({ turnedAway }) => turnedAway) : [];
  return skips.some((age) => age < Math.min(held - MIN_STUCK_MS, RECENT_MS));
}

function longestWait([first]: LockView['waiters']): number {
  return first?.waits[0] ?? 0;
}
