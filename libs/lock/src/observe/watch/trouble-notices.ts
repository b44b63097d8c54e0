/**
 * Shares a process's lock problems with other processes through the store. This is needed if processes can't query each other, as with
 * `sqlLock()`. Each process then writes short reports, called notices, to the store. The dashboard and the CLI read them there.
 *
 * A notice describes one key, as a `KeysAnswer` in JSON, and has only the fields that are needed to detect trouble. It is written only
 * after the key has been held, awaited or busy for seconds, so a normal call costs nothing.
 */
import { MAX_LISTED } from '../../contracts/lock-list.js';
import type { Notice, PostedNotice } from '../../contracts/trouble-notices.js';
import type { LockState } from '../../contracts/lock-strategy.js';
import { isLeaderReport } from '../../core/call/call-spec.js';
import { usualDuration } from '../../core/diagnostics/call-history.js';
import type { CallList, TrackedLock, LockTracker } from '../../core/diagnostics/lock-tracker.js';
import { LOST_WEIGHT, MAY_BE_STUCK_WEIGHT, WANTED_WEIGHT, weightOfHold } from './key-ranking.js';
import { callMatcher } from './model/key-search.js';
import { sum } from './model/lock-view.js';
import { countByMethod, readable } from './model/waiter-groups.js';
import { isLeader, ProcessReport } from './process-report.js';
import {
  matchesShape,
  SAMPLE_KEYS_ANSWER,
  tryParseJson,
  type AgedCall,
  type KeyReport,
  type KeysAnswer,
  type MethodCount,
  type Question,
  type Summary,
  type WaiterReport,
} from './model/peer-protocol.js';

/**
 * Once a key has been held or awaited for this long, its process writes a notice about it. The time is less
 * than the default `waitTime`, so that a call which times out is reported.
 */
const MIN_TROUBLE_MS = 4_000;
/**
 * For how long a process keeps writing a key's notice after a call has given up waiting for that key, or has
 * lost its lock. The time is short, because the notices keep a connection open, and so delay the exit of a
 * finished script.
 */
const MAX_ENDED_MS = 15_000;
/**
 * A process writes notices for at most this many keys that its calls hold, plus at most this many keys that
 * its calls wait for.
 */
export const MAX_NOTICES = 50;
/** The maximum number of waiters, and of past calls, that one notice lists. */
const MAX_CALLS = 5;

/**
 * The name shown for the holder of a lock that calls wait for, if no process has written a notice about that
 * holder. The holder is new, or its process writes no notices.
 */
export const UNREPORTED_HOLDER = 'a call that its process has not reported';

/**
 * Builds the notices that this process should now write for the keys of one strategy.
 *
 * @param isListed - whether the store lists all held locks to readers anyway
 */
export function noticesOf(calls: LockTracker, strategy: string, isListed: boolean): readonly Notice[] {
  const history = calls.historyOf(strategy);
  const now = performance.now();
  const since = now - MIN_TROUBLE_MS;
  const lasting = (list: CallList): readonly TrackedLock[] =>
    [...list.before(since)].filter((call) => call.history === history);
  const keyOf = ({ keyRequest }: TrackedLock): string => keyRequest.event.key;
  const keysOf = (all: readonly TrackedLock[]): string[] => all.filter((call) => !isLeader(call)).map(keyOf);
  // Picks at most `MAX_NOTICES` keys to report: first `keys`, and then the remaining keys of the calls in `all`. The code below leaves the
  // keys of leader elections (`LockService.lead`) out of `keys`, so those come last. They are held and awaited forever, and must not crowd
  // out a stuck lock.
  const some = (keys: readonly string[], all: readonly TrackedLock[]): readonly string[] =>
    [...new Set([...keys, ...all.map(keyOf)])].slice(0, MAX_NOTICES);
  const holders = lasting(calls.holding);
  const refused = [...history.contended.all()].filter(
    ([, key]) => key.refusedFor(now) > MIN_TROUBLE_MS && now - key.openRefusalAt < MAX_ENDED_MS,
  );
  const waiters = lasting(calls.waiting);
  const wanted = [...new Set([...keysOf(waiters), ...refused.map(([key]) => key)])];
  // For each call with several keys, picks the key that the call locked first. These keys are reported before all others, because the
  // number of reported keys is limited. Otherwise one call with hundreds of keys, such as a large cart, would hide all other holders.
  const firsts = holders.filter(({ lease }) => lease?.transaction?.isForeign !== true);
  const lost = history.losses.all().filter(({ from, to }) => from < since && now - to < MAX_ENDED_MS);
  const keys = new Set([
    ...some([...keysOf(firsts), ...keysOf(holders)], holders),
    ...some(wanted, waiters),
    ...lost.map(({ key }) => key),
  ]);
  if (keys.size === 0) return [];
  const omitted: Pick<KeysAnswer, 'unreportedHolds' | 'hasDroppedKeys'> = {
    unreportedHolds: isListed ? undefined : new Set(holders.map(keyOf)).difference(keys).size || undefined,
    hasDroppedKeys: wanted.some((key) => !keys.has(key)) || undefined,
  };
  const question: Question = { about: 'keys', keys: [...keys], siblings: false };
  const answer = new ProcessReport(calls, strategy).keys(question, undefined, MAX_CALLS);
  return answer.keys.map(({ waiters: named, past, turnedAway, steps, ...report }) => {
    const template = history.templates.get(report.template ?? '');
    const brief: KeyReport = {
      ...report,
      waiters: named.map((call) => ({ ...call, holds: call.holds.slice(0, MAX_CALLS) })),
      past: past.slice(-MAX_CALLS),
      isComplete: true,
      turnedAway: turnedAway.slice(-1),
      moreTurnedAway: countByMethod(turnedAway.slice(0, -1), ({ label, from }) => ({ label, age: from })),
      steps: { taken: [], waited: [], turnedAway: [sum(steps?.turnedAway ?? [])] },
      normalHold: usualDuration(template?.holds.pairs(), template?.isJob === true ? 0 : 1),
    };
    const token = report.holders.find(({ isLost }) => !isLost)?.token;
    return {
      key: report.key,
      token,
      text: JSON.stringify({ ...answer, ...omitted, strategy, keys: [brief] }),
    };
  });
}

/**
 * Parses the notices of other processes. Returns one `KeysAnswer` per process. Notices in an unknown format
 * are skipped.
 *
 * @param others - the names of this application's other strategies, which may write their notices to the same
 *   table. Those notices are skipped, because each strategy's locks are listed separately.
 */
export function parseNotices(
  posted: readonly PostedNotice[],
  own?: LockTracker,
  others: readonly string[] = [],
): readonly KeysAnswer[] {
  const byProcess = new Map<string, KeysAnswer[]>();
  for (const { text, age } of posted) {
    const answer = tryParseJson(text);
    if (!matchesShape(answer, SAMPLE_KEYS_ANSWER) || answer.application === own?.application) continue;
    if (others.includes(answer.strategy ?? '')) continue;
    byProcess
      .getOrInsert(answer.application, [])
      .push({ ...answer, keys: answer.keys.map((report) => addAge(report, age)) });
  }
  return [...byProcess.values()].map((all) => ({ ...all[0], keys: all.flatMap(({ keys }) => keys) }));
}

/** Answers a query on behalf of another process, from that process's notices. */
export function responseFromNotices(
  { keys, ...process }: KeysAnswer,
  question: Question,
): Summary | KeysAnswer {
  if (question.about === 'keys')
    return { ...process, keys: keys.filter(({ key }) => question.keys.includes(key)) };
  const matches = callMatcher(question.search ?? '', process);
  const weights = keys
    .filter(({ key, holders, waiters }) =>
      [{}, ...holders, ...waiters].some((call) => matches({ ...call, key })),
    )
    .map((report): [string, number] => [report.key, weightOf(report)])
    .sort(([, one], [, other]) => other - one);
  return {
    ...process,
    age: 0,
    failures: 0,
    keys: weights.slice(0, question.limit),
    // A process gives just a count for the keys that its notices have no room for. Those keys can't be
    // matched against a search text without their names, so the count is used only if there is no search.
    moreKeys: (question.search ?? '') === '' ? (process.unreportedHolds ?? 0) : 0,
    templates: [],
  };
}

/**
 * Builds the state of one lock from the processes' notices. The CLI uses this for locks in a SQL database. If
 * several notices name a holder, the newest holder wins: the one with the highest fencing token, a number
 * that grows with each holder.
 */
export function lockStateFromNotices(posters: readonly KeysAnswer[], key: string): LockState {
  const reports = posters.flatMap(({ keys, pid, host }) => {
    const nameOf = ({ label }: Pick<WaiterReport, 'label'>): string =>
      `${label} in process ${pid} on ${host}`;
    return keys.filter((report) => report.key === key).map((report) => ({ ...report, nameOf }));
  });
  const holders = reports
    .flatMap(({ holders: all, nameOf }) => all.map((holder) => ({ ...holder, name: nameOf(holder) })))
    .sort((one, other) => (other.token ?? 0) - (one.token ?? 0))
    .slice(0, 1)
    .filter(({ isLost }) => !isLost)
    .map(({ name, held, token }) => ({ name, since: new Date(Date.now() - held), heldFor: held, token }));
  const waiters = reports.flatMap(({ waiting, waiters: named, nameOf }) =>
    Array.from({ length: Math.min(waiting, MAX_LISTED) }, (_, at) =>
      nameOf(named.at(at) ?? { label: 'a call' }),
    ),
  );
  const hasOther =
    holders.length === 0 && reports.some(({ waiting, isStarved }) => waiting > 0 && !isStarved);
  return {
    key,
    held: hasOther || holders.length > 0,
    holders: hasOther ? [{ name: UNREPORTED_HOLDER }] : holders,
    waiters,
  };
}

function weightOf({ holders, waiters, turnedAway, lost, starves, waiterStarves }: KeyReport): number {
  if ((lost ?? starves ?? waiterStarves) !== undefined || holders.some(({ isLost }) => isLost))
    return LOST_WEIGHT;
  if (isLeaderReport(waiters.at(0))) return MAY_BE_STUCK_WEIGHT;
  if (waiters.length + turnedAway.length > 0) return WANTED_WEIGHT + (waiters.at(0)?.waited ?? 0);
  return weightOfHold(holders.at(0)?.held ?? 0);
}

function addAge(report: KeyReport, age: number): KeyReport {
  const older = (call: AgedCall): AgedCall => ({ ...call, from: call.from + age, to: call.to + age });
  const olderCalls = (calls: MethodCount): MethodCount => ({ ...calls, age: calls.age + age });
  return {
    ...report,
    isNotice: true,
    holders: report.holders.map((holder) => ({ ...holder, held: holder.held + age })),
    waiters: report.waiters.map((waiter) => ({ ...waiter, waited: waiter.waited + age })),
    moreWaiters: readable(report.moreWaiters).map(olderCalls),
    moreTurnedAway: readable(report.moreTurnedAway).map(olderCalls),
    past: report.past.map(older),
    turnedAway: report.turnedAway.map(older),
    lost: report.lost && older(report.lost),
  };
}
