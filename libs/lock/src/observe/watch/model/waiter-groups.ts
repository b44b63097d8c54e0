/**
 * Counts the calls that wait for a lock, or were turned away, by method. A report lists only some of these calls. Nothing is estimated from
 * them: a call whose method no report names is counted in a group without a label.
 */
import type { ListedWaiter } from '../../../contracts/lock-list.js';
import type { WaiterGroup } from './dashboard.types.js';
import { matchesShape, SAMPLE_METHOD_COUNT, type KeyReport, type MethodCount } from './peer-protocol.js';

const MAX_WAITS = 32;
/** The maximum number of methods that a report counts for one key. */
const MAX_METHODS = 20;

/**
 * Counts calls by method, for a report that has no room to list them. Undefined if there is no call.
 *
 * @param describe - returns a call's method, and how many milliseconds ago the call began to wait
 */
export function countByMethod<Call>(
  calls: readonly Call[],
  describe: (call: Call) => Omit<MethodCount, 'count'>,
): readonly MethodCount[] | undefined {
  if (calls.length === 0) return undefined;
  return [...Map.groupBy(calls, (call) => describe(call).label).values()]
    .slice(0, MAX_METHODS)
    .map((same) => ({ ...describe(same[0]), count: same.length }));
}

/** @param totals - how many calls wait, and how many were turned away, including those that no report lists */
export function groupsOf(
  queue: readonly ListedWaiter[],
  reports: readonly KeyReport[],
  totals: { readonly waiting: number; readonly turnedAway: number },
): readonly WaiterGroup[] {
  const groups = new Map<string | undefined, GrowingGroup>();
  const groupOf = (label: string | undefined): GrowingGroup =>
    groups.getOrInsertComputed(label, () => ({
      label,
      count: 0,
      waits: [],
      turnedAway: [],
      turnedAwayCount: 0,
    }));
  const unnamed = { ...totals };
  const waiters = queue.map(({ label, method = label, waited }) => ({
    label: method,
    count: 1,
    age: waited,
  }));
  for (const { label, count, age } of [
    ...waiters,
    ...reports.flatMap(({ moreWaiters }) => readable(moreWaiters)),
  ]) {
    groupOf(label).waits.push(age);
    groupOf(label).count += count;
    unnamed.waiting -= count;
  }
  for (const { turnedAway, moreTurnedAway } of reports) {
    for (const { label, to } of turnedAway) groupOf(label).turnedAway.push(to);
    for (const { label, count } of [
      ...turnedAway.map(({ label }) => ({ label, count: 1 })),
      ...readable(moreTurnedAway),
    ]) {
      groupOf(label).turnedAwayCount += count;
      unnamed.turnedAway -= count;
    }
  }
  if (unnamed.waiting > 0) groupOf(undefined).count += unnamed.waiting;
  if (unnamed.turnedAway > 0) groupOf(undefined).turnedAwayCount += unnamed.turnedAway;
  return [...groups.values()]
    .map((group) => ({
      ...group,
      waits: group.waits.sort(descending).slice(0, MAX_WAITS),
      turnedAway: group.turnedAway.sort(descending).slice(-MAX_WAITS),
    }))
    .sort((one, other) => (other.waits[0] ?? -1) - (one.waits[0] ?? -1));
}

interface GrowingGroup extends WaiterGroup {
  count: number;
  turnedAwayCount: number;
  readonly waits: number[];
  readonly turnedAway: number[];
}

/** A process with another release of the library may send no counts, or something else. */
export function readable(counts: unknown): readonly MethodCount[] {
  return matchesShape(counts, [SAMPLE_METHOD_COUNT]) ? counts : [];
}

function descending(one: number, other: number): number {
  return other - one;
}
