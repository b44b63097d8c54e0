/**
 * Collects what all processes and the store know about the locks of one strategy. The dashboard, the CLI and `LockService.list()` are all
 * built on such a cluster snapshot. A snapshot also says what it may have missed, so that nobody reports "Nothing is stuck" by mistake.
 */
import { strategyNameOf } from '../../contracts/internal/factory-metadata.js';
import { setImmediate as turn, setTimeout as sleep } from 'node:timers/promises';
import { FIFTEEN_MINUTES, RECENT_MS, usualDuration } from '../../core/diagnostics/call-history.js';
import { isOverlong } from '../../contracts/keys/lock-key.js';
import { LockUnavailableError } from '../../contracts/lock-error.js';
import { MAX_LISTED, type ListedProcess, type ListedWaiter } from '../../contracts/lock-list.js';
import { HELD_AT_LEAST, type LockState, type LockStrategy } from '../../contracts/lock-strategy.js';
import type { LockTracker } from '../../core/diagnostics/lock-tracker.js';
import { candidatesOf, longKeysOf, LOST_WEIGHT, MAY_BE_STUCK_WEIGHT, WANTED_WEIGHT } from './key-ranking.js';
import type { RecentlyFreeKeys } from './recently-free-keys.js';
import { latestRunOf } from './job-rows.js';
import { keyMatcher, likelyKeys } from './model/key-search.js';
import {
  isSameProcess,
  buildLockView,
  sum,
  sumOfSteps,
  withHost,
  type LockView,
  type TemplateStats,
} from './model/lock-view.js';
import { responseFromNotices, MAX_NOTICES, parseNotices } from './trouble-notices.js';
import type { Coverage, StoreState } from './model/dashboard.types.js';
import { respondTo } from './process-report.js';
import {
  SAMPLE_ANSWER,
  matchesShape,
  SAMPLE_KEYS_ANSWER,
  SAMPLE_LONG_HOLD,
  tryParseJson,
  SAMPLE_SUMMARY,
  type Answer,
  type KeyReport,
  type KeysAnswer,
  type LongHold,
  type Question,
  type Summary,
  type SummaryQuestion,
  type TemplateSummary,
} from './model/peer-protocol.js';
import { longHoldOf, needsStore, findTroubled, sortWorstFirst } from './model/trouble-ranking.js';
import { count, sentences, serverOf, withPid } from './model/formatting.js';

/** What all processes report about the locks of one strategy. */
export interface ClusterSnapshot {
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
  readonly coverage?: Coverage;
  /** The processes that have responded, by their names in the store. A process has one such name for each strategy. */
  readonly answered: ReadonlyMap<string, ListedProcess>;
  /** A text for the user that says which locks may be missing from the snapshot, and why. */
  readonly limitation?: string;
  /** A text for the user that says why this snapshot may have missed a stuck lock. The same text is also part of `limitation`. */
  readonly gap?: string;
  readonly templates: ReadonlyMap<string, TemplateStats>;
  /** All keys that fit the snapshot's filter, such as the keys that may be in trouble, or the keys that match a search. */
  readonly candidates: ReadonlySet<string>;
  /**
   * The state of each loaded lock, by key, merged from the reports of all processes and the store. Related locks are included, because they
   * may explain a hang: for example, the lock that a holder is itself waiting for.
   */
  readonly views: ReadonlyMap<string, LockView>;
  /** How many more keys fit the snapshot's filter than were loaded into `views`. */
  readonly more: number;
  /**
   * Further locks, not in `views`, that have been held for over 30 seconds, the oldest first. These items have only the holders, and no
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
  /** How many of the locks that have been held for over 30 seconds the snapshot lists in `longHolds`. */
  readonly oldest?: number;
  /** The maximum number of keys that are checked for trouble, in order to find the most serious cases. */
  readonly checked?: number;
  /** The names of the application's other strategies. */
  readonly otherStrategies?: readonly string[];
  /** How many milliseconds the store may take to list all locks. */
  readonly listTimeout?: number;
}

/** The maximum number of keys that a snapshot looks up in the store in one batch. */
const MAX_INSPECTED = 100;
/**
 * The maximum number of extra keys whose details one update of the dashboard loads, to find out whether their locks are stuck. For these
 * keys the processes' reports give no answer, so the store has to be asked. They come on top of the keys with the most serious trouble.
 */
const MAX_UNCLEAR = 40;
/**
 * Limits how much data one query of the dashboard requests from all processes together. Each process sends one short report per key, and
 * this is the maximum total. The reports arrive through Redis, which closes a connection that has 32 MB of unread messages.
 */
const MAX_BRIEF_REPORTS = 5_000;
/** How long the store may take to look up single keys. After that time, the snapshot is built without the missing results. */
const INSPECT_TIMEOUT_MS = 500;
/**
 * How long the store may take to list all locks. This is much longer than the timeout for single keys, because the snapshot would be wrong
 * without the list.
 */
const LIST_TIMEOUT_MS = 5_000;
/** The name of this process if the store has no names for processes. */
const THIS_PROCESS = 'this process';

/**
 * Collects the current state of one strategy's locks from all processes and from the store. The processes are queried twice: first for the
 * keys that fit the request, and then for the details of those keys. If more than `limit` keys fit, a query for short reports in between
 * finds those with the most serious trouble.
 *
 * @param calls - the calls of this process. Undefined in the CLI, which only observes and has no locks.
 * @param cleared - the keys that the store has reported as not stuck to earlier snapshots of this strategy
 */
export async function takeSnapshot(
  name: string,
  strategy: LockStrategy,
  calls: LockTracker | undefined,
  cleared: RecentlyFreeKeys,
  {
    key,
    oldest = 0,
    limit,
    checked = MAX_LISTED,
    listTimeout = LIST_TIMEOUT_MS,
    otherStrategies,
    ...request
  }: SnapshotRequest,
): Promise<ClusterSnapshot> {
  const { search = '' } = request;
  const { peers, notices } = strategy;
  const isAlone = peers === undefined && strategy.traits.scope === 'shared';
  const onlyInspects = peers !== undefined || (isAlone && strategy.list === undefined);
  const startedAt = performance.now();
  const answered = new Map<string, Answer>();
  /** The hosts whose responses this version of the library can't read. */
  const others = new Set<string>();
  let failure: Error | undefined;
  const reading =
    notices && awaitOrTimeOut(notices.read(), listTimeout).catch((error: Error) => void (failure = error));
  const posted = (reading && (await reading)) ?? [];
  const posters = parseNotices(posted, calls, otherStrategies);
  const ask = async <Kind extends Answer>(
    question: Question,
    sample: Kind,
    names?: readonly string[],
  ): Promise<Map<string, Kind>> => {
    const asked = peers?.ask(JSON.stringify(question), names).catch((error: Error) => void (failure = error));
    const answers = new Map<string, Kind>();
    const add = (process: string, answer: unknown): void => {
      if (!matchesShape(answer, SAMPLE_ANSWER)) return;
      answered.set(process, answer);
      if (matchesShape(answer, sample)) answers.set(process, answer);
      else others.add(answer.host);
    };
    if (calls !== undefined) add(peers?.name ?? THIS_PROCESS, respondTo(question, calls, name, peers));
    for (const poster of posters) add(poster.application, responseFromNotices(poster, question));
    for (const [process, text] of (await asked) ?? []) add(process, tryParseJson(text));
    return answers;
  };

  // Asks the processes which locks they have held for long. If all processes can be queried, each reports its oldest locks that it has held
  // for over 30 seconds. Twice as many are requested as will be shown, because some will be listed among the locks in trouble instead.
  const holds = isAlone ? { withHeld: true } : { oldest: key === undefined ? 2 * oldest : undefined };
  // The maximum number of keys that each process may list in its response. It is far more than the dashboard shows, to keep the totals
  // right. Beyond the maximum a process sends only a count, and adding up those counts could count a key twice.
  const most = key !== undefined ? 0 : peers === undefined ? Infinity : MAX_LISTED;
  const [summaries, listed] = await Promise.all([
    ask({ about: 'summary', ...request, ...holds, knowsHolders: !onlyInspects, limit: most }, SAMPLE_SUMMARY),
    // Don't request the list from a store that has just failed to respond, because that would time out as well.
    listOf(strategy, key === undefined && failure === undefined ? search : undefined, listTimeout).catch(
      (error: Error) => {
        failure = error;
        return new Map<string, LockState>();
      },
    ),
  ]);
  const latency = performance.now() - startedAt;
  const processes = withDisplayNames(answered, isAlone);
  const templates = templatesOf(name, summaries, processes);
  const views = new Map<string, LockView>();
  const all = [...summaries.values()];
  const oldestHolds = longHoldsOf(summaries);
  const longHeld = new Set([...oldestHolds.keys(), ...all.flatMap(longKeysOf)]);
  const candidates = candidatesOf(all, listed.values(), longHeld);
  const weightOf = (each: string): number => candidates.get(each) ?? WANTED_WEIGHT;
  /** The keys for which it is still unknown whether their lock is stuck. Only the store could tell, and it has not reported on them yet. */
  const unclear = new Set<string>();
  let isAnswerMissing = false;
  const loadViews = async (keys: readonly string[], isBrief = false): Promise<void> => {
    if (keys.length === 0) return;
    const names = [...summaries.keys()].filter((process) => process !== peers?.name);
    const unlisted = keys.filter((each) => !isBrief && !listed.has(each)).slice(0, MAX_INSPECTED);
    const [answers, inspected] = await Promise.all([
      ask({ about: 'keys', keys, siblings: key !== undefined, isBrief }, SAMPLE_KEYS_ANSWER, names),
      inspect(strategy, unlisted),
    ]);
    isAnswerMissing ||= answers.size < summaries.size;
    const reports = new Map(keys.map((each) => [each, new Map<string, KeyReport>()]));
    for (const [process, answer] of answers) {
      for (const report of answer.keys) reports.get(report.key)?.set(process, report);
    }
    [...reports].forEach(([each, reported]) => {
      const storeState = listed.get(each) ?? inspected[unlisted.indexOf(each)];
      const parts = {
        processes,
        templates,
        hasPeers: peers !== undefined,
        storeListsLocks: strategy.list !== undefined,
        storeState,
      };
      const view = buildLockView({ ...parts, key: each, strategy: name, reports: reported });
      views.set(each, { ...view, isBrief });
      const mayBeStuck =
        weightOf(each) >= MAY_BE_STUCK_WEIGHT && ![...reported.values()].some(({ isClosed }) => isClosed);
      if (onlyInspects && storeState === undefined && mayBeStuck && needsStore(view, isAlone))
        unclear.add(each);
      else unclear.delete(each);
      // No process reports a holder for the requested key, and the store has not responded. So it is unknown whether the lock is free.
      // Record a failure, so that the dashboard doesn't show the lock as free.
      if (
        each === key &&
        view.holders.length === 0 &&
        storeState === undefined &&
        strategy.inspect !== undefined
      ) {
        failure ??= new LockUnavailableError('it does not answer', { key, strategy: name });
      }
    });
  };
  const ranked = [...candidates.keys()];
  if (ranked.length > limit)
    await loadViews(ranked.slice(0, Math.min(checked, MAX_BRIEF_REPORTS / all.length)), true);
  const worst = [...new Set([...sortWorstFirst(views).map((view) => view.key), ...ranked])].slice(0, limit);
  // The search text may be a whole key. Look that key up in the store too, which knows holders that no process reports.
  const searched = isOverlong(search) ? [] : likelyKeys(search);
  await loadViews(key === undefined ? [...new Set([...searched, ...worst])] : [key]);
  const related = relatedTo([...views.values()]).filter((each) => views.get(each)?.isBrief !== false);
  const tried = key === undefined ? worst.slice(0, MAX_INSPECTED) : [key];
  // Finds the keys that calls have waited for, although no process reports a holder. Usually such a lock is free by now. But a holder could
  // also hang in a process that sends no reports, so the next statement looks these keys up in the store.
  const unexplained = (onlyInspects && key === undefined ? ranked : []).filter(
    (each) =>
      (unclear.has(each) || !views.has(each)) &&
      weightOf(each) >= WANTED_WEIGHT &&
      weightOf(each) < LOST_WEIGHT,
  );
  const clear = await cleared.findAmong(unexplained, MAX_UNCLEAR, (keys) => inspect(strategy, keys));
  for (const each of clear) unclear.delete(each);
  const doubtful = new Set([...unclear, ...unexplained.filter((each) => !clear.has(each))]);
  const untried = [...doubtful].filter((each) => !tried.includes(each)).slice(0, MAX_UNCLEAR);
  await loadViews([...new Set([...untried, ...related])].slice(0, MAX_INSPECTED));

  const longHolds = [...oldestHolds].filter(([each]) => !views.has(each)).slice(0, oldest);
  // The keys that match the request, but whose details were not loaded. The dashboard shows only their number. If the request asks for
  // locks in trouble, keys that were briefly busy and are known to be fine are not included.
  const leftOut = [...candidates].filter(
    ([each, weight]) =>
      !views.has(each) && (request.which !== 'troubled' || (weight > 0 && !clear.has(each))),
  );
  // A process lists its keys by urgency, and cuts the list off if it is too long. This takes the last key of each list that was cut off. If
  // even that key is urgent enough to be stuck, an omitted key may be stuck too, and the snapshot must warn of that.
  const lastNamed = all.flatMap(({ keys, moreKeys }) => (moreKeys > 0 ? keys.slice(-1) : []));
  const mayHaveLongHold =
    onlyInspects || longHeld.size > 0 || [...views.values()].some((view) => longHoldOf(view) > 0);
  const isUnchecked =
    isAnswerMissing ||
    (mayHaveLongHold && all.some(({ hasDroppedKeys }) => hasDroppedKeys === true)) ||
    unclear.size > 0 ||
    listed.size >= MAX_LISTED ||
    [...leftOut, ...lastNamed].some(([, weight]) => weight >= MAY_BE_STUCK_WEIGHT);
  const missing = missingLocksTextOf(name, strategy, failure, others);
  const unchecked =
    isUnchecked && key === undefined
      ? `Not all locks of the strategy "${name}" could be checked and counted. Search for a key to check it.`
      : undefined;
  const silent = key === undefined ? silentHolderTextOf(views, () => parseNotices(posted)) : undefined;
  // The store has just responded, so any recorded outage is over.
  if (calls !== undefined && failure === undefined) calls.historyOf(name).outage = undefined;
  return {
    strategy: name,
    failure,
    store: {
      name: strategy.storeName ?? name,
      isAvailable: failure === undefined,
      latency: peers === undefined || failure !== undefined ? undefined : latency,
      failures: sum(all.map(({ failures }) => failures)),
      failingFor: Math.max(0, ...all.map(({ failingFor = 0 }) => failingFor)) || undefined,
    },
    processes: new Set([...answered.values()].map(({ application }) => application)).size - posters.length,
    recentFailures: sum(all.map(({ recentFailures = 0 }) => recentFailures)),
    age: Math.max(0, ...all.map(({ age = FIFTEEN_MINUTES }) => age)),
    isAlone,
    coverage: !isAlone ? undefined : (notices ?? strategy.list) === undefined ? 'this server' : 'slow locks',
    answered: processes,
    limitation:
      missing ??
      sentences([coverageTextOf(name, strategy), ...posters.map(unreportedTextOf), unchecked, silent]),
    gap: missing ?? sentences([unchecked, silent]),
    templates,
    candidates: new Set([...candidates.keys(), ...searched]),
    views: withWaiterCounts(views),
    more: leftOut.length + sum(all.map(({ moreKeys }) => moreKeys)),
    longHolds: longHolds.map(([each, holds]) =>
      buildLockView({
        key: each,
        strategy: name,
        reports: new Map(holds.map(reportOf)),
        processes,
        templates,
        hasPeers: peers !== undefined,
      }),
    ),
    moreLongHolds:
      [...longHeld].filter((each) => !views.has(each)).length -
      longHolds.length +
      sum(all.map((summary) => (summary.moreLongHolds ?? 0) - longKeysOf(summary).length)),
  };
}

/** The keys that the holders of these locks wait for, which may be the cause of trouble, followed by the keys that their waiters hold. */
function relatedTo(views: readonly LockView[]): readonly string[] {
  const shown = views.filter(({ isBrief }) => isBrief !== true);
  return [
    ...shown.flatMap(({ waitsFor = [] }) => waitsFor),
    ...shown.flatMap(({ queue, timeouts = [] }) => [
      ...timeouts.flatMap(({ to, held = [] }) => (to < RECENT_MS ? held : [])),
      ...queue.flatMap(({ holds }) => holds.map((held) => held.key)),
    ]),
  ];
}

/**
 * Collects the locks that the processes have held for over 30 seconds, and groups them by key, the oldest first. Reports in an unknown
 * format, as from another version of the library, are skipped.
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
 * Converts a process's short note about a long-held lock to a full `KeyReport`, so that the lock can be shown like any other. The note has
 * only the current holder, so the history and the waiters stay empty.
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

/**
 * Waits for a response from the lock store, for at most `timeout` milliseconds.
 *
 * @throws {LockUnavailableError} the store has not responded in time.
 */
async function awaitOrTimeOut<Result>(answer: Promise<Result>, timeout: number): Promise<Result> {
  const late = sleep(timeout, undefined, { ref: false });
  const result = await Promise.race([answer, late]);
  if (result === undefined) throw new LockUnavailableError('it does not answer');
  return result;
}

/**
 * Asks the store for its list of held locks. This is needed only if processes can't query each other, as with `sqlLock()`.
 *
 * The result leaves out locks whose call has ended, and that only the option `holdAtLeast` still keeps taken. Every scheduled run of a job
 * leaves such a lock behind.
 *
 * @param search - part of a key, or of a holder's name. With undefined, the store isn't asked, and the result is empty.
 */
async function listOf(
  strategy: LockStrategy,
  search: string | undefined,
  timeout: number,
): Promise<ReadonlyMap<string, LockState>> {
  if (strategy.list === undefined || strategy.peers !== undefined || search === undefined) return new Map();
  const limit = MAX_LISTED;
  const [all, found] = await awaitOrTimeOut(
    Promise.all([strategy.list({ limit }), search === '' ? [] : strategy.list({ search, limit })]),
    timeout,
  );
  const text = search.toLowerCase();
  // Each holder has a name like "process 7 on web-1". Ignore those fixed words, or a search for "pro" would match every lock.
  const isNamed = (name: string): boolean =>
    (text.includes(' ') ? name : name.replace(/process (\d+) on/, '$1')).toLowerCase().includes(text);
  const hasKey = keyMatcher(search);
  const locks = [
    ...found,
    ...all.filter(({ key, holders }) => hasKey(key) || holders.some(({ name }) => isNamed(name))),
  ];
  const isHeld = ({ key, holders }: LockState): boolean =>
    !key.startsWith('@tick:') && holders.some(({ name }) => name !== HELD_AT_LEAST);
  return new Map(locks.filter(isHeld).map((lock) => [lock.key, lock]));
}

/** Looks up each key in the store. A key's item in the result is undefined or missing if the store has not reported that key in time. */
async function inspect(
  strategy: LockStrategy,
  keys: readonly string[],
): Promise<readonly (LockState | undefined)[]> {
  const endsAt = performance.now() + INSPECT_TIMEOUT_MS;
  // The deadline for the lookups. If this process was blocked past the deadline, responses may have arrived unread, so let the event loop
  // run once more before giving up.
  const end = sleep(INSPECT_TIMEOUT_MS, undefined, { ref: false }).then(() => turn(undefined));
  // This function is async so that it rejects, and doesn't throw, if a custom strategy throws synchronously.
  const ask = async (key: string): Promise<LockState | undefined> => strategy.inspect?.(key);
  const inspectInTime = (key: string): Promise<LockState | undefined> =>
    Promise.race([ask(key).catch(() => undefined), end]);
  if (strategy.peers !== undefined) return Promise.all(keys.map(inspectInTime));
  // Look up one key at a time, because each lookup may take a connection that the application needs.
  const states: (LockState | undefined)[] = [];
  for (const key of keys) if (performance.now() < endsAt) states.push(await inspectInTime(key));
  return states;
}

function missingLocksTextOf(
  name: string,
  { storeName = name }: LockStrategy,
  failure: Error | undefined,
  others: ReadonlySet<string>,
): string | undefined {
  if (failure !== undefined)
    return `${storeName} does not answer: locks of the strategy "${name}" may be missing here.`;
  if (others.size === 0) return undefined;
  return `Another version of nestjs-distributed-lock runs on ${[...others].join(', ')}: its locks are missing here.`;
}

/**
 * Returns a warning if a lock may be stuck without anyone noticing. That is so if the lock has been held for over 30 seconds, and the
 * holder's process has not reported whether calls wait for it.
 *
 * The store doesn't see calls that wait inside the holder's own process. It learns of them only from that process's status reports, and
 * earlier releases of the library write no such reports.
 */
function silentHolderTextOf(
  views: ReadonlyMap<string, LockView>,
  posters: () => readonly KeysAnswer[],
): string | undefined {
  const unreported = [...views.values()].filter((view) => view.isUnreported === true && longHoldOf(view) > 0);
  if (unreported.length === 0) return undefined;
  const [posting, known] = [posters(), new Set(findTroubled(views).map(({ key }) => key))];
  for (const { key, holders } of unreported) {
    const { process } = holders[0];
    if (process.pid !== 0 && !known.has(key) && !posting.some((poster) => isSameProcess(process, poster)))
      return `${serverOf(process)} has not reported whether calls wait for ${key}, which it has held for long.`;
  }
  return undefined;
}

function unreportedTextOf({ unreportedHolds = 0, ...process }: KeysAnswer): string | undefined {
  if (unreportedHolds === 0) return undefined;
  return `${withPid(process)} holds ${count(unreportedHolds, 'more lock')} than it reports.`;
}

function coverageTextOf(name: string, strategy: LockStrategy): string | undefined {
  const { peers, traits } = strategy;
  if (peers !== undefined) return undefined;
  const which = `"${name}" (${strategyNameOf(strategy)})`;
  const history = 'History comes only from the process that handled this request.';
  if (strategy.list !== undefined) {
    const rest =
      strategy.notices === undefined
        ? 'Method names, waiting times and history come only from the process that handled this request.'
        : `The methods and waiters of other processes show after about five seconds. ${history}`;
    return `The strategy ${which} lists the locks of all processes. ${rest}`;
  }
  if (strategy.notices !== undefined)
    return `With the strategy ${which}, the locks of other processes show when they are held or awaited for about five seconds, up to ${MAX_NOTICES} held and ${MAX_NOTICES} awaited per process. ${history}`;
  return traits.scope === 'process'
    ? `Locks of the strategy ${which} are in the memory of one process. You see only the locks of the process that handled this request.`
    : `With the strategy ${which}, you see only the calls of the process that handled this request, and what the store reports about their locks.`;
}

function templatesOf(
  strategy: string,
  summaries: ReadonlyMap<string, Summary>,
  processes: ReadonlyMap<string, ListedProcess>,
): ReadonlyMap<string, TemplateStats> {
  const reported = new Map<string, ProcessTemplateSummary[]>();
  for (const [name, { templates }] of summaries) {
    for (const summary of templates)
      reported.getOrInsert(summary.template, []).push({ ...summary, process: processes.get(name) });
  }
  return new Map([...reported].map(([template, all]) => [template, mergeTemplate(strategy, template, all)]));
}

interface ProcessTemplateSummary extends TemplateSummary {
  readonly process: ListedProcess | undefined;
}

/**
 * Adds up the statistics of one key template, such as `stock:<id>`, from all processes in a single pass. Merging a hundred processes one by
 * one would take seconds.
 */
function mergeTemplate(
  strategy: string,
  template: string,
  all: readonly ProcessTemplateSummary[],
): TemplateStats {
  const leader = all.find(({ leads }) => leads !== undefined);
  const isJob = all.some((reported) => reported.isJob);
  const holds = all.flatMap((reported) => reported.holds);
  return {
    strategy,
    template,
    isJob,
    label: all.find(({ label }) => label !== undefined)?.label,
    limit: Math.max(...all.map(({ limit }) => limit)),
    holding: sum(all.map(({ holding }) => holding)),
    waiting: sum(all.map(({ waiting }) => waiting)),
    longestWait: Math.max(...all.map(({ longestWait }) => longestWait)),
    elsewhere: all.find(({ elsewhere }) => elsewhere !== undefined)?.elsewhere,
    leads: leader?.leads,
    leader: leader?.process && serverOf(leader.process),
    steps: sumOfSteps(all.map(({ steps }) => steps)),
    usualWait: usualDuration(all.flatMap(({ waits }) => waits)),
    usualHold: usualDuration(holds),
    normalHold: usualDuration(holds, isJob ? 0 : 1),
    runs: all.flatMap(({ process, runs }) => withHost(runs, process)).sort((a, b) => b.from - a.from),
    lastSuccess: latestRunOf(
      all.flatMap(({ process, lastSuccess: run }) => withHost(run ? [run] : [], process)),
    ),
    failures: all.flatMap(({ failures = [] }) => failures),
  };
}
