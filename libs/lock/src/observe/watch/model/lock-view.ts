/**
 * Builds the view of one lock for the dashboard and the CLI. Each process reports its own holders and
 * waiters, and the store reports the order of the queue and any holders whose process has died. This file
 * merges those reports.
 *
 * With some strategies, each process writes its reports to the store. Such a report is a **notice**. It stays
 * in the store for a few seconds after its calls have ended.
 */
import { isLeaderReport } from '../../../core/call/call-spec.js';
import { STEP, STEPS, increase } from '../../../core/diagnostics/call-history.js';
import type { ListedHolder, ListedProcess, ListedWaiter } from '../../../contracts/lock-list.js';
import { HELD_AT_LEAST, type LockState } from '../../../contracts/lock-strategy.js';
import type { Hold, LockRow, Sibling } from './dashboard.types.js';
import type { KeyReport, AgedCall, Steps, TemplateSummary } from './peer-protocol.js';
import { serverOf } from './formatting.js';
import { holdTimeOf } from './hold-time.js';
import { groupsOf } from './waiter-groups.js';

/**
 * The full state of one lock. The browser gets only the fields of `LockRow`. The server uses the other fields
 * to detect trouble.
 */
export interface LockView extends LockRow {
  /** All reported past periods in which the lock was held. Unlike `holds`, this list is filled even if there are too many to draw. */
  readonly past: readonly Hold[];
  /** The waiting calls, in the order of the queue. */
  readonly queue: readonly ListedWaiter[];
  /**
   * The keys of other locks that this lock's holders are waiting for, as in a nested locked call. After such a wait has timed out, its key
   * stays listed until a later call has taken and released this lock.
   */
  readonly waitsFor?: readonly string[];
  /** For each call whose wait for this lock has timed out: how long ago that was, and which other locks the call held. */
  readonly timeouts?: readonly Pick<AgedCall, 'to' | 'held'>[];
  /**
   * For how many milliseconds this process has been trying to get the lock, and has found it busy every time. A long time suggests that a
   * holder on another server hangs. Set only if the servers can't query each other, as with `typeormLock()`.
   */
  readonly refusedFor?: number;
  /** See {@link TemplateStats.normalHold}. */
  readonly normalHold?: number;
  /** Whether the calls for this lock are waiting for a database connection, and not for a holder. */
  readonly isStarved?: boolean;
  /** Whether the winner of a leader election (`LockService.lead`) holds this lock. Such a lock is held for a long time on purpose. */
  readonly isLed?: boolean;
  /** Whether a holder has recently lost the lock, or is still running after losing it. */
  readonly isLost: boolean;
  /** True if only enough data was loaded to rank and count this lock, and not enough to show its details. */
  readonly isBrief?: boolean;
  readonly siblings: readonly Sibling[];
}

/** The statistics of one key template, such as `stock:<id>`, added up over all processes. */
export interface TemplateStats extends Omit<TemplateSummary, 'waits' | 'holds' | 'lastSuccess'> {
  readonly strategy: string;
  readonly runs: readonly Hold[];
  readonly lastSuccess?: Hold;
  /** If this key is used for a leader election: the name of the server that is the leader now. */
  readonly leader?: string;
  /** The 99th percentiles of the template's waiting and holding times, in milliseconds. */
  readonly usualWait?: number;
  readonly usualHold?: number;
  /** The median of the holding times. Absent if too few calls have finished to call a time usual. */
  readonly medianHold?: number;
  /**
   * For how many milliseconds a lock of this key template is normally held. A holder that takes much longer
   * counts as stuck.
   *
   * This is the 99th percentile of the holding times. The longest time is dropped first, so that with few
   * samples one slow call can't become the norm and hide the next hang. For a job nothing is dropped, because
   * a job has few runs.
   */
  readonly normalHold?: number;
}

interface LockViewParts {
  readonly key: string;
  readonly strategy: string;
  /** The processes that have responded, by their names in the store. */
  readonly processes: ReadonlyMap<string, ListedProcess>;
  /** What each process has reported about this key, by the process's name in the store. */
  readonly reports: ReadonlyMap<string, KeyReport>;
  /** What the store reports about the key. Undefined if the store has not responded. */
  readonly storeState?: LockState;
  /** Whether all processes were queried, and not only this one. */
  readonly hasPeers: boolean;
  /** Whether the store can list its locks, and so knows the fencing token of each holder. */
  readonly storeListsLocks?: boolean;
  readonly templates: ReadonlyMap<string, TemplateStats>;
}

/**
 * The period over which the number of locks per second is averaged. It is the last four ten-second intervals (`STEP`) of the history. The
 * newest interval is still running, so it counts as half.
 */
const RATE_WINDOW_MS = 3.5 * STEP;
/** A lock counts as having a queue once a call has waited this long. A shorter wait only means that two calls happened to overlap. */
const MIN_QUEUE_MS = 100;
/**
 * A lock's queue is considered stalled if the current holder takes twice as long as earlier holders took on average. These two constants
 * are the minimum and the maximum for that threshold.
 */
const MIN_STANDSTILL_MS = 1_000;
const MAX_STANDSTILL_MS = 10_000;
/**
 * The maximum number of bars, one for each time that a lock was held, that the dashboard's timeline draws. Above this, it draws a column
 * chart.
 */
export const MAX_HOLDS = 200;
/** The placeholder for a process that the store has no name for. */
const UNNAMED: ListedProcess = { host: '', pid: 0, answers: true };

export function buildLockView(given: LockViewParts): LockView {
  const parts = withoutEndedWaits(given);
  const { key, strategy, processes, templates } = parts;
  const reports = [...parts.reports.values()];
  const named = reports.find((report) => report.template !== undefined)?.template;
  const template = named === undefined ? undefined : templates.get(named);
  const holders = holdersOf(parts);
  const queue = queueOf(parts);
  const reported = sum(reports.map((report) => report.waiting));
  // The queue has the calls that the reports list, and those that only the store knows. It lacks the calls that a report only counts.
  const waiting = Math.max(
    reported,
    queue.length + reported - sum(reports.map(({ waiters }) => waiters.length)),
  );
  const isUnreported = !parts.hasPeers && holders.some(isOnlyInStore);
  const past = [...parts.reports].flatMap(([name, report]) => withHost(report.past, processes.get(name)));
  const now = holders.map(({ label = '', method = label, process, held = 0 }) => ({
    label: method,
    host: process.host,
    server: serverOf(process),
    from: held,
    to: 0,
  }));
  const isComplete = reports.every((report) => report.isComplete) && past.length <= MAX_HOLDS;
  const steps = sumOfSteps(reports.map((report) => report.steps ?? stepsOf(report.past)));
  const forced = reports.filter(isLost).map(({ isForced }) => isForced === true);
  const waiters = groupsOf(queue, reports, { waiting, turnedAway: sum(steps.turnedAway) });
  return {
    key,
    template: named,
    strategy,
    holders,
    waiting,
    isUndercounted: (!parts.hasPeers && waiting > 0 && (isUnreported || waiting > reported)) || undefined,
    isUnreported: isUnreported || undefined,
    isUnchecked: (holders.length === 0 && parts.storeState === undefined) || undefined,
    formerHolder: holders.length === 0 ? formerHolderOf(parts) : undefined,
    starves: holders.length === 0 ? undefined : starvesOf(parts),
    isStarved: holders.length === 0 && reports.some(({ isStarved }) => isStarved),
    waiters,
    holds: isComplete ? [...past, ...now].sort((one, other) => other.from - one.from) : [],
    activity: activityOf(steps),
    rate: queueRateOf(past, holders, waiters[0]?.waits[0] ?? 0, isComplete) ?? rateOf(steps),
    usualHold: template?.usualHold,
    holdTime: holdTimeOf(past, template?.medianHold, named === key),
    normalHold: reports.find(({ holders: own }) => own.length > 0)?.normalHold ?? template?.normalHold,
    turnedAway: sum(steps.turnedAway),
    past,
    queue,
    waitsFor: holders.length + waiting === 0 ? [] : awaitedOf(reports, past),
    timeouts: reports.flatMap(({ turnedAway }) => turnedAway.filter(({ held }) => held !== undefined)),
    refusedFor: parts.hasPeers ? undefined : reports[0]?.refusedFor,
    isLed: isLed(holders, queue),
    isLost: forced.length > 0,
    isReleased: (forced.length > 0 && !forced.includes(false)) || undefined,
    lostBy: lostByOf(parts),
    siblings: siblingsOf(parts),
  };
}

/** Whether only the store knows this holder, and no process has reported it. The holder's process may then have unknown waiters, too. */
function isOnlyInStore({ process, closedBy }: ListedHolder): boolean {
  return process.isAsked === false || (process === UNNAMED && closedBy !== 'holdAtLeast');
}

/**
 * Tells whether this lock's slow calls use up a process's database connection pool. If they do so in several processes, this returns the
 * numbers of the process in which the most calls got no connection.
 */
function starvesOf({ processes, reports }: LockViewParts): LockView['starves'] {
  const all = [...reports].flatMap(([name, { starves, waiterStarves }]) => [
    ...(starves === undefined ? [] : [starves]),
    ...(waiterStarves === undefined ? [] : [{ ...waiterStarves, waitingOn: processes.get(name) ?? UNNAMED }]),
  ]);
  return all.sort((one, other) => other.calls - one.calls).at(0);
}

/**
 * The keys that this lock's holders wait for. The result is sorted, so that it doesn't depend on the order in which the processes respond.
 */
function awaitedOf(reports: readonly KeyReport[], past: readonly Hold[]): readonly string[] {
  const lastBegan = Math.min(...past.map(({ from }) => from));
  const keys = reports.flatMap(({ awaited = [] }) =>
    awaited.filter(([, age]) => age === 0 || age < lastBegan).map(([key]) => key),
  );
  return [...new Set(keys)].sort();
}

/**
 * Computes {@link LockView.isLed}. If the holder is unknown, this checks whether the waiting calls are
 * waiting to become the leader.
 */
function isLed(holders: readonly ListedHolder[], queue: readonly ListedWaiter[]): boolean {
  const isUnknown = holders.some(({ process }) => process.isAsked === false || process.pid === 0);
  return [...holders, ...(isUnknown ? queue : [])].some(isLeaderReport);
}

function isLost({ lost, holders }: KeyReport): boolean {
  return lost !== undefined || holders.some((holder) => holder.isLost);
}

/**
 * Finds the call that has lost the lock. If there are several, a call that is still running without the lock is preferred, and otherwise
 * the call that ended last.
 */
function lostByOf({ processes, reports }: LockViewParts): LockView['lostBy'] {
  const calls = [...reports].flatMap(([name, { holders, lost }]) => {
    const process = processes.get(name) ?? UNNAMED;
    const running = holders
      .filter((holder) => holder.isLost)
      .map(({ label, method, trace, held }) => ({
        label,
        method,
        trace,
        process,
        isRunning: true,
        age: held,
      }));
    const ended = lost === undefined ? [] : [{ label: lost.label, process, isRunning: false, age: lost.to }];
    return [...running, ...ended];
  });
  calls.sort((one, other) => Number(other.isRunning) - Number(one.isRunning) || one.age - other.age);
  return calls.map(({ age: _, ...call }) => call)[0];
}

/** For a lock without a holder, finds a call that its process still reports as the holder. See {@link LockRow.formerHolder}. */
function formerHolderOf({ processes, reports }: LockViewParts): LockRow['formerHolder'] {
  for (const [name, { holders }] of reports) {
    const holder = holders.find(({ isLost }) => !isLost);
    if (holder !== undefined)
      return { label: holder.label, method: holder.method, process: processes.get(name) ?? UNNAMED };
  }
  return undefined;
}

/**
 * Removes outdated waiters from a lock's data. If the store itself says that the lock has no holder and no
 * waiter, the waiters in the notices are gone.
 */
function withoutEndedWaits(parts: LockViewParts): LockViewParts {
  const { storeListsLocks, storeState } = parts;
  if (storeListsLocks !== true || storeState?.held !== false || storeState.waiters.length > 0) return parts;
  const reports = [...parts.reports].map(
    ([name, report]) =>
      [name, report.isNotice ? { ...report, waiting: 0, waiters: [], moreWaiters: [] } : report] as const,
  );
  return { ...parts, reports: new Map(reports) };
}

/** Lists the current holders of one lock. The store says who holds the lock, and each holder's process adds details, such as the method. */
function holdersOf({
  processes,
  reports,
  storeState,
  hasPeers,
  storeListsLocks = false,
}: LockViewParts): readonly ListedHolder[] {
  const newest = Math.max(
    ...[...reports.values()].flatMap(({ holders }) => holders.map(({ token = 0 }) => token)),
  );
  const reportedHolders = [...reports].flatMap(([name, report]) =>
    report.holders
      // Keeps only the calls that still hold the lock. The holder in a notice may have finished by now. Such
      // a holder is dropped if the store says that the lock is free. It is also dropped if another holder has
      // a higher fencing token (`token`), and so got the lock later.
      .filter(
        ({ isLost, token }) =>
          !isLost && (!report.isNotice || (token === newest && storeState?.held !== false)),
      )
      .map(({ isLost: _, ...holder }) => ({
        name,
        holder: { ...holder, process: processes.get(name) ?? UNNAMED },
      })),
  );
  if (storeState === undefined || (!hasPeers && !storeListsLocks && reportedHolders.length > 0))
    return reportedHolders.map(({ holder }) => holder);
  return storeState.holders.map(({ name, since, heldFor, ...storeHolder }) => {
    const place = reportedHolders.findIndex((each) =>
      hasPeers ? each.name === name : each.holder.token === storeHolder.token,
    );
    const [known] = place < 0 ? [] : reportedHolders.splice(place, 1);
    if (known !== undefined) return { ...known.holder, remaining: storeHolder.remaining };
    if (reports.get(name)?.isClosed)
      return {
        label: HELD_AT_LEAST.name,
        closedBy: 'holdAtLeast',
        process: UNNAMED,
        remaining: storeHolder.remaining,
      };
    const held = heldFor ?? (since && Math.max(0, Date.now() - since.getTime()));
    const process = processes.get(name) ?? processOf(name, hasPeers);
    // In place of a process, the store may name a reason why nobody can take the lock: the option `holdAtLeast`, or a recent restart of the
    // store. The dashboard then shows that reason where it would show the holder's method.
    const label = process === undefined ? name : undefined;
    return { ...storeHolder, label, process: process ?? UNNAMED, held };
  });
}

function queueOf({ processes, reports, storeState, hasPeers }: LockViewParts): readonly ListedWaiter[] {
  const calls = new Map(
    [...reports].map(([name, { waiters }]): [string, ListedWaiter[]] => {
      const process = processes.get(name) ?? UNNAMED;
      const waiting = waiters.map((waiter) => ({
        ...waiter,
        process,
        holds: waiter.holds.map((key) => ({ key, waiting: 0 })),
      }));
      return [name, waiting];
    }),
  );
  const entries = storeState?.waiters ?? [];
  if (!hasPeers) {
    const here = [...calls.values()].flat();
    // Counts the waiting calls that the processes have reported. The store's list of waiters ends with the same calls. So this many items
    // are cut from its end below, or those calls would be shown twice. The count comes from the field `waiting`, because a report lists at
    // most a hundred calls.
    const own = sum([...reports.values()].map(({ waiting }) => waiting));
    // The `slice` below drops as many waiters from the store's list as the processes have reported. If a report is outdated, that could
    // drop too many. So the store's first waiter is always kept if its own process has reported no waiter.
    const first = processOf(entries.at(0) ?? '', false);
    const isMissing = first !== undefined && !here.some(({ process }) => isSameProcess(process, first));
    const others = entries.slice(0, Math.max(Number(isMissing), entries.length - own)).map((name) => {
      const process = processOf(name, false);
      return {
        label: process === undefined ? name : undefined,
        process: process ?? UNNAMED,
        waited: 0,
        holds: [],
      };
    });
    return [...here, ...others];
  }
  // Parses the store's list of waiters. An item is normally `a call of process …`. If `redisLock()` lets all waiting calls of a process
  // share one place in the queue (its option `bypass`), the item is `calls of process …`.
  const queue = entries.map((entry) => ({
    name: entry.slice(entry.indexOf('process ')),
    isOne: !entry.startsWith('calls'),
  }));
  const entriesOf = new Map<string, number>();
  for (const { name, isOne } of queue)
    entriesOf.set(name, (entriesOf.get(name) ?? 0) + (isOne ? 1 : Infinity));
  // Finds the calls that are still waiting, although the store's queue no longer lists them. `redisLock()` can grant a lock to several
  // calls of one process as a group. They leave the queue together, and then run one after another. They get the lock next, so they are
  // listed first.
  const granted = [...calls].flatMap(([name, waiting]) => {
    return waiting.splice(0, Math.max(0, (reports.get(name)?.waiting ?? 0) - (entriesOf.get(name) ?? 0)));
  });
  const queued = queue.flatMap(({ name, isOne }) => {
    const waiting = calls.get(name)?.splice(0, isOne ? 1 : Infinity) ?? [];
    if (waiting.length > 0 || reports.has(name)) return waiting;
    return [{ process: processes.get(name) ?? processOf(name, true) ?? UNNAMED, waited: 0, holds: [] }];
  });
  return [...granted, ...queued];
}

export function isSameProcess(one: ListedProcess, other: Pick<ListedProcess, 'host' | 'pid'>): boolean {
  return one.pid === other.pid && one.host === other.host;
}

/** Parses the store's name for a process that has sent no report, because it didn't respond or wasn't queried. */
function processOf(name: string, isAsked: boolean): ListedProcess | undefined {
  const [, pid, host] = /process (\d+) on (\S+)/.exec(name) ?? [];
  if (host === undefined) return undefined;
  return isAsked
    ? { host, pid: Number(pid), answers: false }
    : { host, pid: Number(pid), answers: true, isAsked };
}

function siblingsOf({ processes, reports }: LockViewParts): readonly Sibling[] {
  const siblings = new Map<string, Hold[]>();
  for (const [name, report] of reports) {
    for (const [key, past] of report.siblings) {
      siblings.set(key, [...(siblings.get(key) ?? []), ...withHost(past, processes.get(name))]);
    }
  }
  return [...siblings].map(([key, holds]) => ({
    key,
    holds: holds.sort((one, other) => other.from - one.from),
    holdTime: holdTimeOf(holds),
  }));
}

export function withHost(calls: readonly AgedCall[], { host, name } = UNNAMED): Hold[] {
  return calls.map((call) => ({ ...call, host, server: name }));
}

function stepsOf(past: readonly AgedCall[]): Steps {
  const taken = new Array<number>(past.length === 0 ? 0 : STEPS).fill(0);
  for (const { from } of past) {
    const step = STEPS - 1 - Math.floor(from / STEP);
    if (step >= 0) increase(taken, step, 1);
  }
  return { taken, waited: [], turnedAway: [] };
}

export function sumOfSteps(all: readonly Steps[]): Steps {
  const total = (which: keyof Steps): number[] => {
    const totals = new Array<number>(STEPS).fill(0);
    // Plain loops are used for speed. Building an array for each ten-second interval took a quarter of the CPU time that an open dashboard
    // costs.
    for (const steps of all) steps[which].forEach((value, step) => increase(totals, step, value));
    return totals;
  };
  return { taken: total('taken'), waited: total('waited'), turnedAway: total('turnedAway') };
}

export function activityOf({ taken, waited }: Steps): LockRow['activity'] {
  return { taken, waited: waited.map(Math.ceil) };
}

/** Locks per second, on average over the last 35 seconds. */
export function rateOf({ taken }: Steps): number {
  return sum(taken.slice(-4)) / (RATE_WINDOW_MS / 1_000);
}

/**
 * Returns how fast a lock's queue is moving, in calls per second. It looks only at calls that have released the lock since the oldest
 * waiting call arrived. A plain average over 35 seconds (`rateOf`) would be too low, because it includes the idle time before a burst of
 * calls.
 *
 * Returns 0 while the queue is stalled. Returns undefined if there is no queue, or if the recorded calls don't reach back far enough.
 */
function queueRateOf(
  past: readonly Hold[],
  holders: readonly ListedHolder[],
  longestWait: number,
  isComplete: boolean,
): number | undefined {
  if (longestWait < MIN_QUEUE_MS) return undefined;
  const served = past.filter(({ to }) => to <= Math.min(longestWait, RATE_WINDOW_MS));
  // How many milliseconds ago the lock was last released. If the store doesn't know for how long the current holder has had the lock, this
  // value serves as an estimate.
  const released = served.length === 0 ? 0 : Math.min(...served.map(({ to }) => to));
  const standstill = holders.length === 0 ? 0 : Math.min(...holders.map(({ held = released }) => held));
  const average = sum(served.map(({ from, to }) => from - to)) / Math.max(1, served.length);
  if (standstill > Math.min(Math.max(2 * average, MIN_STANDSTILL_MS), MAX_STANDSTILL_MS)) return 0;
  if (served.length === 0) return isComplete ? 0 : undefined;
  const span = served.reduce((oldest, { from }) => Math.max(oldest, from), 1);
  return served.length / (span / 1_000);
}

export function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0);
}
