/**
 * Collects what all processes and the store know about the locks of one strategy. The dashboard, the CLI and
 * `LockService.list()` are all built on such a cluster snapshot. A snapshot also says what it may have
 * missed, so that they don't wrongly say "Nothing is stuck".
 *
 * A **long hold** is a lock that has been held for over 30 seconds.
 *
 * A snapshot is taken in three steps:
 *
 *     ask     which keys fit the request, by the processes and the store   `cluster-query.ts`, `template-stats.ts`
 *     load    the details of the keys that matter most                     `view-loader.ts`, `recently-free-keys.ts`
 *     judge   what the snapshot may have missed                            `snapshot-gaps.ts`
 */
import { FIFTEEN_MINUTES } from '../../../core/diagnostics/call-history.js';
import { isOverlong } from '../../../contracts/keys/lock-key.js';
import { MAX_LISTED, type ListedProcess, type ListedWaiter } from '../../../contracts/lock-list.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';
import type { LockTracker } from '../../../core/diagnostics/lock-tracker.js';
import { candidatesOf, longKeysOf } from '../key-ranking.js';
import type { StoreState } from '../model/dashboard.types.js';
import { withPid } from '../model/formatting.js';
import { likelyKeys } from '../model/key-search.js';
import { buildLockView, sum, type LockView, type TemplateStats } from '../model/lock-view.js';
import {
  matchesShape,
  SAMPLE_LONG_HOLD,
  SAMPLE_SUMMARY,
  type Answer,
  type KeyReport,
  type LongHold,
  type Summary,
  type SummaryQuestion,
} from '../model/peer-protocol.js';
import { ClusterQuery } from './cluster-query.js';
import type { RecentlyFreeKeys } from './recently-free-keys.js';
import { gapsOf, type SnapshotGaps } from './snapshot-gaps.js';
import { templatesOf } from './template-stats.js';
import { ViewLoader, type Survey } from './view-loader.js';

export interface ClusterSnapshot extends SnapshotGaps {
  readonly strategy: string;
  readonly store: StoreState;
  /** Set if the store, and therefore the other processes, could not be queried. */
  readonly failure?: Error;
  readonly processes: number;
  /** Calls of the last minute that got a `LockUnavailableError`. */
  readonly recentFailures: number;
  /** How many milliseconds of call history the longest-running process has. */
  readonly age: number;
  /** True if other processes share the locks, but this process can't ask them about their calls, as with `sqlLock()` or `typeormLock()`. */
  readonly isAlone: boolean;
  /** The processes that have responded, by their names in the store. A process has one such name for each strategy. */
  readonly answered: ReadonlyMap<string, ListedProcess>;
  readonly templates: ReadonlyMap<string, TemplateStats>;
  /** All keys that fit the snapshot's filter, such as the keys that may be in trouble, or the keys that match a search. */
  readonly candidates: ReadonlySet<string>;
  /**
   * The state of each loaded lock, by key, merged from the reports of all processes and the store. Related locks are included, because they
   * may explain a hang: for example, the lock that a holder is itself waiting for.
   */
  readonly views: ReadonlyMap<string, LockView>;
  /**
   * The long holds that are not in `views`, the oldest first. These items have only the holders, and no
   * waiters or history.
   */
  readonly longHolds: readonly LockView[];
  readonly moreLongHolds: number;
}

export interface SnapshotRequest extends Omit<SummaryQuestion, 'about'> {
  /**
   * Requests the details of this one key, even if it is not in trouble. Similar keys are reported with it for comparison, such as `stock:8`
   * for `stock:7`.
   */
  readonly key?: string;
  /** How many long holds the snapshot lists in `longHolds`. */
  readonly oldest?: number;
  /** The maximum number of keys that are checked for trouble, in order to find the most serious cases. */
  readonly checked?: number;
  /** The names of the application's other strategies. */
  readonly otherStrategies?: readonly string[];
  /** How many milliseconds the store may take to list all locks. */
  readonly listTimeout?: number;
}

/**
 * A snapshot queries the processes twice: first for the keys that fit the request, and then for the details
 * of those keys. If more than `limit` keys fit, a query for short reports in between finds those with the
 * most serious trouble.
 *
 * @param calls - the calls of this process. Undefined in the CLI, which only observes and has no locks.
 * @param cleared - the keys that the store has reported as not stuck to earlier snapshots of this strategy
 */
export async function takeSnapshot(
  name: string,
  strategy: LockStrategy,
  calls: LockTracker | undefined,
  cleared: RecentlyFreeKeys,
  request: SnapshotRequest,
): Promise<ClusterSnapshot> {
  const { key, search = '', oldest = 0, limit, checked = MAX_LISTED } = request;
  const query = new ClusterQuery(name, strategy, calls, request.listTimeout);
  const startedAt = performance.now();
  await query.readNotices(request.otherStrategies);
  const survey = await askForKeys(query, request);
  const latency = performance.now() - startedAt;

  const loader = new ViewLoader(query, survey, key);
  const worst = await loader.findWorst(limit, checked);
  // The search text may be a whole key. Look that key up in the store too, which knows holders that no process reports.
  const searched = isOverlong(search) ? [] : likelyKeys(search);
  await loader.load(key === undefined ? [...new Set([...searched, ...worst])] : [key]);
  await loader.loadSuspects(worst, cleared);

  const { failure, answered, posters } = query;
  const all = [...survey.summaries.values()];
  // The store has just responded, so any recorded outage is over.
  if (calls !== undefined && failure === undefined) calls.historyOf(name).outage = undefined;
  return {
    strategy: name,
    failure,
    store: {
      name: strategy.storeName ?? name,
      isAvailable: failure === undefined,
      latency: strategy.peers === undefined || failure !== undefined ? undefined : latency,
      failures: sum(all.map(({ failures }) => failures)),
      failingFor: Math.max(0, ...all.map(({ failingFor = 0 }) => failingFor)) || undefined,
    },
    processes: new Set([...answered.values()].map(({ application }) => application)).size - posters.length,
    recentFailures: sum(all.map(({ recentFailures = 0 }) => recentFailures)),
    age: Math.max(0, ...all.map(({ age = FIFTEEN_MINUTES }) => age)),
    isAlone: query.isAlone,
    answered: survey.processes,
    templates: survey.templates,
    candidates: new Set([...survey.candidates.keys(), ...searched]),
    views: withWaiterCounts(loader.views),
    ...otherLongHoldsOf(query, survey, loader.views, oldest),
    ...gapsOf(query, survey, loader, request),
  };
}

/** Asks the processes and the store which keys fit the request. */
async function askForKeys(
  query: ClusterQuery,
  { which, search, key, oldest = 0 }: SnapshotRequest,
): Promise<Survey> {
  const { name, strategy, isAlone, onlyInspects } = query;
  // Asks the processes which locks they have held for long. If all processes can be queried, each reports its
  // oldest long holds. Twice as many are requested as will be shown, because some will be listed among the
  // locks in trouble instead.
  const holds = isAlone ? { withHeld: true } : { oldest: key === undefined ? 2 * oldest : undefined };
  // The maximum number of keys that each process may list in its response. It is far more than the dashboard shows, to keep the totals
  // right. Beyond the maximum a process sends only a count, and adding up those counts could count a key twice.
  const limit = key !== undefined ? 0 : strategy.peers === undefined ? Infinity : MAX_LISTED;
  const [summaries, listed] = await Promise.all([
    query.ask(
      { about: 'summary', which, search, ...holds, knowsHolders: !onlyInspects, limit },
      SAMPLE_SUMMARY,
    ),
    query.list(key === undefined ? (search ?? '') : undefined),
  ]);
  const all = [...summaries.values()];
  const processes = withDisplayNames(query.answered, isAlone);
  const longHeld = new Set([...longHoldsOf(summaries).keys(), ...all.flatMap(longKeysOf)]);
  return {
    summaries,
    listed,
    processes,
    templates: templatesOf(name, summaries, processes),
    longHeld,
    candidates: candidatesOf(all, listed.values(), longHeld),
  };
}

/** Lists up to `limit` long holds that are not in `views`, and counts the rest. */
function otherLongHoldsOf(
  { name, strategy }: ClusterQuery,
  { summaries, processes, templates, longHeld }: Survey,
  views: ReadonlyMap<string, LockView>,
  limit: number,
): Pick<ClusterSnapshot, 'longHolds' | 'moreLongHolds'> {
  const longHolds = [...longHoldsOf(summaries)].filter(([each]) => !views.has(each)).slice(0, limit);
  return {
    longHolds: longHolds.map(([each, holds]) =>
      buildLockView({
        key: each,
        strategy: name,
        reports: new Map(holds.map(reportOf)),
        processes,
        templates,
        hasPeers: strategy.peers !== undefined,
      }),
    ),
    moreLongHolds:
      [...longHeld].filter((each) => !views.has(each)).length -
      longHolds.length +
      sum(
        [...summaries.values()].map((summary) => (summary.moreLongHolds ?? 0) - longKeysOf(summary).length),
      ),
  };
}

/**
 * Groups the long holds of all processes by key, the oldest first. Reports in an unknown format, as from
 * another version of the library, are skipped.
 */
function longHoldsOf(summaries: ReadonlyMap<string, Summary>): ReadonlyMap<string, readonly HoldOfProcess[]> {
  const all: HoldOfProcess[] = [];
  for (const [process, { longHolds }] of summaries) {
    if (matchesShape(longHolds, [SAMPLE_LONG_HOLD])) for (const hold of longHolds) all.push([process, hold]);
  }
  const byKey = new Map<string, HoldOfProcess[]>();
  all.sort((one, other) => other[1].holder.held - one[1].holder.held);
  for (const each of all) byKey.getOrInsert(each[1].key, []).push(each);
  return byKey;
}

type HoldOfProcess = readonly [process: string, hold: LongHold];

/**
 * Converts a process's short note about a long hold to a full `KeyReport`, so that the lock can be shown like
 * any other. The note has only the current holder, so the history and the waiters stay empty.
 */
function reportOf([process, { key, template, holder }]: HoldOfProcess): readonly [string, KeyReport] {
  return [
    process,
    {
      key,
      template,
      holders: [holder],
      waiting: 0,
      waiters: [],
      past: [],
      isComplete: true,
      turnedAway: [],
      siblings: [],
    },
  ];
}

/**
 * Gives each process a display name if its host name alone is ambiguous. The name has the process id, and also a part of the application's
 * id if two containers have the same process id.
 *
 * @param isAlone - whether there may be other processes that were not queried
 */
function withDisplayNames(
  answered: ReadonlyMap<string, Answer>,
  isAlone: boolean,
): ReadonlyMap<string, ListedProcess> {
  const all = [...answered.values()];
  return new Map(
    [...answered].map(([process, { host, pid, application }]) => {
      const others = all.filter((other) => other.host === host && other.application !== application);
      const id = others.some((other) => other.pid === pid) ? `${pid}, ${application.slice(0, 4)}` : pid;
      const name = isAlone || others.length > 0 ? withPid({ host, pid: id }) : undefined;
      return [process, { host, pid, answers: true, name }];
    }),
  );
}

/**
 * Adds to each waiting call how many other calls it blocks. For example, a call waits for lock A while it holds lock B. This then fills in
 * the number of calls that wait for B.
 */
function withWaiterCounts(views: ReadonlyMap<string, LockView>): ReadonlyMap<string, LockView> {
  const counted = (call: ListedWaiter): ListedWaiter => ({
    ...call,
    holds: call.holds.map(({ key }) => ({ key, waiting: views.get(key)?.waiting ?? 0 })),
  });
  return new Map([...views].map(([key, view]) => [key, { ...view, queue: view.queue.map(counted) }]));
}
