import { LEADER, STEP, STEPS, increase } from '../../../core/diagnostics/call-history.js';
import type { ListedHolder, ListedProcess, ListedWaiter } from '../../../contracts/lock-list.js';
import { HELD_AT_LEAST, type LockState } from '../../../contracts/lock-strategy.js';
import type { Hold, LockLane, Sibling, WaiterGroup } from './dashboard.types.js';
import type { KeyReport, AgedCall, Steps, TemplateSummary } from './peer-protocol.js';
import { serverOf } from './formatting.js';

/** One lock, as all processes and the store report it. */
export interface LockView extends LockLane {
  /** The holds that have ended, also if they are too many for a picture. */
  readonly past: readonly Hold[];
  /** In the order of the queue. */
  readonly queue: readonly ListedWaiter[];
  /** The locks that its holders wait for. One that a holder waited for in vain counts until a later holder has finished. */
  readonly waitsFor?: readonly string[];
  /** How long ago a call waited for it in vain, and the locks that such calls held. */
  readonly timeouts?: readonly Pick<AgedCall, 'to' | 'held'>[];
  /** For how long all calls of this process have been refused. Only where other processes can't be asked. */
  readonly refusedFor?: number;
  /** See {@link Template.normalHold}. */
  readonly normalHold?: number;
  /** Whether its calls wait for a connection, and not for a holder. */
  readonly isStarved?: boolean;
  /** Whether its holder is a leader. */
  readonly isLed?: boolean;
  /** Whether it was lost lately, or its holder goes on without it. */
  readonly isLost: boolean;
  /** Whether it has only enough to be ranked and counted. */
  readonly isBrief?: boolean;
  readonly siblings: readonly Sibling[];
}

/** One key template, with the calls of all processes. */
export interface Template extends Omit<TemplateSummary, 'waits' | 'holds' | 'lastSuccess'> {
  readonly strategy: string;
  readonly runs: readonly Hold[];
  readonly lastSuccess?: Hold;
  /** The server of the leader. */
  readonly leader?: string;
  /** The 99th percentiles of its waits and holds, in milliseconds. */
  readonly usualWait?: number;
  readonly usualHold?: number;
  /**
   * `usualHold` without the longest hold. Of fewer than a hundred holds, the percentile is the longest, so one slow call would hide
   * the next hang. A job keeps its longest run, because it has few.
   */
  readonly normalHold?: number;
}

interface LaneParts {
  readonly key: string;
  readonly strategy: string;
  /** The processes that answered, by their names in the store. */
  readonly processes: ReadonlyMap<string, ListedProcess>;
  /** Their reports about this key. */
  readonly reports: ReadonlyMap<string, KeyReport>;
  /** What the store reports. Undefined when it does not answer. */
  readonly seen?: LockState;
  /** Whether all processes were asked, not only this one. */
  readonly hasPeers: boolean;
  /** Whether the store knows each holder by its token. */
  readonly lists?: boolean;
  readonly templates: ReadonlyMap<string, Template>;
}

/** The time that a rate covers. On average, half of the newest of its four steps has passed. */
const RATE_WINDOW_MS = 3.5 * STEP;
/** A shorter wait is a chance meeting of two calls, and no queue. */
const MIN_QUEUE_MS = 100;
/** A queue stands still when a hold lasts twice as long as those before it, but within these limits. */
const MIN_STANDSTILL_MS = 1_000;
const MAX_STANDSTILL_MS = 10_000;
const MAX_WAITS = 32;
/** A picture can not show more holds than these apart. */
export const MAX_HOLDS = 200;
/** Stands for every process if the store has no names for them. */
const UNNAMED: ListedProcess = { host: '', pid: 0, answers: true };

/** Merges the reports of processes with that of the store, which knows the order of the queue and holders that are dead. */
export function laneOf(given: LaneParts): LockView {
  const parts = withoutEndedWaits(given);
  const { key, strategy, processes, templates } = parts;
  const reports = [...parts.reports.values()];
  const named = reports.find((report) => report.template !== undefined)?.template;
  const template = named === undefined ? undefined : templates.get(named);
  const holders = holdersOf(parts);
  const queue = queueOf(parts);
  const reported = sum(reports.map((report) => report.waiting));
  const waiting = Math.max(queue.length, reported);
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
  const waiters = groupsOf(queue, waiting, reports, sum(steps.turnedAway));
  return {
    key,
    template: named,
    strategy,
    holders,
    waiting,
    isUndercounted: (!parts.hasPeers && waiting > 0 && (isUnreported || waiting > reported)) || undefined,
    isUnreported: isUnreported || undefined,
    starves: holders.length === 0 ? undefined : starvesOf(parts),
    isStarved: holders.length === 0 && reports.some(({ isStarved }) => isStarved),
    waiters,
    holds: isComplete ? [...past, ...now].sort((one, other) => other.from - one.from) : [],
    activity: activityOf(steps),
    rate: queueRateOf(past, holders, waiters[0]?.waits[0] ?? 0, isComplete) ?? rateOf(steps),
    usualHold: template?.usualHold,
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

/** Whether no process has reported this holder. Its process may have waiters that nobody else knows of. */
function isOnlyInStore({ process, label }: ListedHolder): boolean {
  return process.isAsked === false || (process === UNNAMED && label !== HELD_AT_LEAST);
}

/** Of the processes whose connections this lock keeps, the one with the most calls that got none. */
function starvesOf({ processes, reports }: LaneParts): LockView['starves'] {
  const all = [...reports].flatMap(([name, { starves, waiterStarves }]) => [
    ...(starves === undefined ? [] : [starves]),
    ...(waiterStarves === undefined ? [] : [{ ...waiterStarves, waitingOn: processes.get(name) ?? UNNAMED }]),
  ]);
  return all.sort((one, other) => other.calls - one.calls).at(0);
}

/** Sorted, because processes answer in any order. */
function awaitedOf(reports: readonly KeyReport[], past: readonly Hold[]): readonly string[] {
  const lastBegan = Math.min(...past.map(({ from }) => from));
  const keys = reports.flatMap(({ awaited = [], holders }) => [
    ...awaited.filter(([, age]) => age === 0 || age < lastBegan).map(([key]) => key),
    ...holders.flatMap(({ waitsFor }) => waitsFor ?? []),
  ]);
  return [...new Set(keys)].sort();
}

/** Where the process of a leader can't be asked, only its followers show it. */
function isLed(holders: readonly ListedHolder[], queue: readonly ListedWaiter[]): boolean {
  const isUnknown = holders.some(({ process }) => process.isAsked === false || process.pid === 0);
  return [...holders, ...(isUnknown ? queue : [])].some(({ label }) => label === LEADER);
}

function isLost({ lost, holders }: KeyReport): boolean {
  return lost !== undefined || holders.some((holder) => holder.isLost);
}

/** A call that still runs without the lock, or else the one that has ended last. */
function lostByOf({ processes, reports }: LaneParts): LockView['lostBy'] {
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

/** A notice outlives its calls by a few seconds. If a store that lists its locks has neither a holder nor a reservation, they have ended. */
function withoutEndedWaits(parts: LaneParts): LaneParts {
  const { lists, seen } = parts;
  if (lists !== true || seen?.held !== false || seen.waiters.length > 0) return parts;
  const reports = [...parts.reports].map(
    ([name, report]) => [name, report.isNotice ? { ...report, waiting: 0, waiters: [] } : report] as const,
  );
  return { ...parts, reports: new Map(reports) };
}

/** The holders that the store reports, with details from their processes. */
function holdersOf({
  processes,
  reports,
  seen,
  hasPeers,
  lists = false,
}: LaneParts): readonly ListedHolder[] {
  const newest = Math.max(
    ...[...reports.values()].flatMap(({ holders }) => holders.map(({ token = 0 }) => token)),
  );
  const told = [...reports].flatMap(([name, report]) =>
    report.holders
      // The holder of a notice may have ended since.
      .filter(
        ({ isLost, token }) => !isLost && (!report.isNotice || (token === newest && seen?.held !== false)),
      )
      .map(({ isLost: _, waitsFor: _1, ...holder }) => ({
        name,
        holder: { ...holder, process: processes.get(name) ?? UNNAMED },
      })),
  );
  if (seen === undefined || (!hasPeers && !lists && told.length > 0)) return told.map(({ holder }) => holder);
  return seen.holders.map(({ name, since, heldFor, ...facts }) => {
    const place = told.findIndex((each) =>
      hasPeers ? each.name === name : each.holder.token === facts.token,
    );
    const [known] = place < 0 ? [] : told.splice(place, 1);
    if (known !== undefined) return { ...known.holder, remaining: facts.remaining };
    if (reports.get(name)?.isClosed)
      return { label: HELD_AT_LEAST, process: UNNAMED, remaining: facts.remaining };
    const held = heldFor ?? (since && Math.max(0, Date.now() - since.getTime()));
    const process = processes.get(name) ?? processOf(name, hasPeers);
    // Without a process the lock is only closed: by `holdAtLeast`, or for a grace period.
    const label = process === undefined ? name : undefined;
    return { ...facts, label, process: process ?? UNNAMED, held };
  });
}

function queueOf({ processes, reports, seen, hasPeers }: LaneParts): readonly ListedWaiter[] {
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
  const entries = seen?.waiters ?? [];
  if (!hasPeers) {
    const here = [...calls.values()].flat();
    // This process counts all of its calls, but names a hundred at most. The store names them last.
    const own = sum([...reports.values()].map(({ waiting }) => waiting));
    // Notices can count more calls than the store, so its first waiter is also kept if that waiter's process has reported none.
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
  // `a call of process …`; with `bypass` one entry, `calls of process …`, stands for all calls of its process.
  const queue = entries.map((entry) => ({
    name: entry.slice(entry.indexOf('process ')),
    isOne: !entry.startsWith('calls'),
  }));
  const entriesOf = new Map<string, number>();
  for (const { name, isOne } of queue)
    entriesOf.set(name, (entriesOf.get(name) ?? 0) + (isOne ? 1 : Infinity));
  // Calls without an entry are served by the grant that their process has already.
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

/** A process that the store names, and that didn't answer or was not asked. */
function processOf(name: string, isAsked: boolean): ListedProcess | undefined {
  const [, pid, host] = /process (\d+) on (\S+)/.exec(name) ?? [];
  if (host === undefined) return undefined;
  return isAsked
    ? { host, pid: Number(pid), answers: false }
    : { host, pid: Number(pid), answers: true, isAsked };
}

function groupsOf(
  queue: readonly ListedWaiter[],
  waiting: number,
  reports: readonly KeyReport[],
  turnedAwayCount: number,
): readonly WaiterGroup[] {
  const turnedAway = reports.flatMap((report) => report.turnedAway);
  const callers = queue.map(({ label, method = label, waited }) => ({ label: method, waited }));
  const labels = new Set([...callers, ...turnedAway].map(({ label }) => label));
  // Each process names at most a hundred of its calls, so each of these may stand for several.
  const share = queue.length === 0 ? 0 : waiting / queue.length;
  const turnedAwayShare = turnedAway.length === 0 ? 0 : turnedAwayCount / turnedAway.length;
  return [...labels]
    .map((label) => {
      const waits = callers.filter((call) => call.label === label).map(({ waited }) => waited);
      const refused = turnedAway.filter((call) => call.label === label).map(({ to }) => to);
      return {
        label,
        count: Math.round(waits.length * share),
        waits: waits.sort(descending).slice(0, MAX_WAITS),
        turnedAway: refused.sort(descending).slice(-MAX_WAITS),
        turnedAwayCount: Math.round(refused.length * turnedAwayShare),
      };
    })
    .sort((one, other) => (other.waits[0] ?? -1) - (one.waits[0] ?? -1));
}

function siblingsOf({ processes, reports }: LaneParts): readonly Sibling[] {
  const siblings = new Map<string, Hold[]>();
  for (const [name, report] of reports) {
    for (const [key, past] of report.siblings) {
      siblings.set(key, [...(siblings.get(key) ?? []), ...withHost(past, processes.get(name))]);
    }
  }
  return [...siblings].map(([key, holds]) => ({
    key,
    holds: holds.sort((one, other) => other.from - one.from),
    usualHold: Math.max(...holds.map(({ from, to }) => from - to)),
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
    // In loops, because a list per step was a quarter of the work for an open page.
    for (const steps of all) steps[which].forEach((value, step) => increase(totals, step, value));
    return totals;
  };
  return { taken: total('taken'), waited: total('waited'), turnedAway: total('turnedAway') };
}

export function activityOf({ taken, waited }: Steps): LockLane['activity'] {
  return { taken, waited: waited.map(Math.ceil) };
}

/** Locks per second, on average over the last 35 seconds. */
export function rateOf({ taken }: Steps): number {
  return sum(taken.slice(-4)) / (RATE_WINDOW_MS / 1_000);
}

/**
 * Locks per second while the oldest waiter has waited, because an average would count the idle time before a burst.
 * It is 0 while the queue stands still. Undefined without a queue, or if the history has dropped all holds of that time.
 */
function queueRateOf(
  past: readonly Hold[],
  holders: readonly ListedHolder[],
  longestWait: number,
  isComplete: boolean,
): number | undefined {
  if (longestWait < MIN_QUEUE_MS) return undefined;
  const served = past.filter(({ to }) => to <= Math.min(longestWait, RATE_WINDOW_MS));
  // Where the store doesn't know since when, the holder may have had the lock since the last known release.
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

function descending(one: number, other: number): number {
  return other - one;
}
