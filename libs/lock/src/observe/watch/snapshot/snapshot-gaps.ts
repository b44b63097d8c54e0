/** Judges what a snapshot may have missed, and says so in sentences for the user. */
import { strategyNameOf } from '../../../contracts/internal/factory-metadata.js';
import { MAX_LISTED } from '../../../contracts/lock-list.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';
import { MAY_BE_STUCK_WEIGHT } from '../key-ranking.js';
import type { Coverage } from '../model/dashboard.types.js';
import { count, sentences, serverOf, withPid } from '../model/formatting.js';
import { isSameProcess, sum, type LockView } from '../model/lock-view.js';
import type { KeysAnswer, Summary, SummaryQuestion } from '../model/peer-protocol.js';
import { findTroubled, longHoldOf } from '../model/trouble-ranking.js';
import { MAX_NOTICES, parseNotices } from '../trouble-notices.js';
import type { ClusterQuery } from './cluster-query.js';
import type { Survey, ViewLoader } from './view-loader.js';

/** What a snapshot lacks. */
export interface SnapshotGaps {
  readonly coverage?: Coverage;
  /** A text for the user that says which locks may be missing from the snapshot, and why. */
  readonly limitation?: string;
  /** A text for the user that says why this snapshot may have missed a stuck lock. The same text is also part of `limitation`. */
  readonly gap?: string;
  /** How many more keys fit the snapshot's filter than were loaded into `views`. */
  readonly more: number;
}

/** @param request - `key` is set if the snapshot is about one lock, for which other locks that went unchecked don't matter */
export function gapsOf(
  query: ClusterQuery,
  survey: Survey,
  loader: ViewLoader,
  { which, key }: Pick<SummaryQuestion, 'which'> & { readonly key?: string },
): SnapshotGaps {
  const { name, strategy, isAlone, posted, posters } = query;
  const { views, clear } = loader;
  // The keys that match the request, but whose details were not loaded. The dashboard shows only their number. If the request asks for
  // locks in trouble, keys that were briefly busy and are known to be fine are not included.
  const leftOut = [...survey.candidates].filter(
    ([each, weight]) => !views.has(each) && (which !== 'troubled' || (weight > 0 && !clear.has(each))),
  );
  const missing = missingLocksTextOf(query);
  const unchecked =
    key === undefined && mayMissStuckLock(query, survey, loader, leftOut)
      ? `Not all locks of the strategy "${name}" could be checked and counted. Search for a key to check it.`
      : undefined;
  const silent = key === undefined ? silentHolderTextOf(views, () => parseNotices(posted)) : undefined;
  return {
    coverage: !isAlone
      ? undefined
      : (strategy.notices ?? strategy.list) === undefined
        ? 'this server'
        : 'slow locks',
    limitation:
      missing ??
      sentences([coverageTextOf(name, strategy), ...posters.map(unreportedTextOf), unchecked, silent]),
    gap: missing ?? sentences([unchecked, silent]),
    more: leftOut.length + sum([...survey.summaries.values()].map(({ moreKeys }) => moreKeys)),
  };
}

function mayMissStuckLock(
  { onlyInspects }: ClusterQuery,
  { summaries, listed, longHeld }: Survey,
  { views, unclear, isAnswerMissing }: ViewLoader,
  leftOut: Summary['keys'],
): boolean {
  const all = [...summaries.values()];
  // A process lists its keys by urgency, and cuts the list off if it is too long. This takes the last key of each list that was cut off. If
  // even that key is urgent enough to be stuck, an omitted key may be stuck too, and the snapshot must warn of that.
  const lastNamed = all.flatMap(({ keys, moreKeys }) => (moreKeys > 0 ? keys.slice(-1) : []));
  const mayHaveLongHold =
    onlyInspects || longHeld.size > 0 || [...views.values()].some((view) => longHoldOf(view) > 0);
  return (
    isAnswerMissing ||
    (mayHaveLongHold && all.some(({ hasDroppedKeys }) => hasDroppedKeys === true)) ||
    unclear.size > 0 ||
    listed.size >= MAX_LISTED ||
    [...leftOut, ...lastNamed].some(([, weight]) => weight >= MAY_BE_STUCK_WEIGHT)
  );
}

function missingLocksTextOf({ name, strategy, failure, unreadableHosts }: ClusterQuery): string | undefined {
  const { storeName = name } = strategy;
  if (failure !== undefined)
    return `${storeName} does not answer: locks of the strategy "${name}" may be missing here.`;
  if (unreadableHosts.size === 0) return undefined;
  return `Another version of nestjs-distributed-lock runs on ${[...unreadableHosts].join(', ')}: its locks are missing here.`;
}

/**
 * Returns a warning if a lock may be stuck without anyone noticing. That is so if the lock has been held for over 30 seconds, and the
 * holder's process has not reported whether calls wait for it.
 *
 * The store doesn't see calls that wait inside the holder's own process. It learns of them only from that
 * process's notices, which are missing if the process fails to write them, or runs an earlier release.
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
