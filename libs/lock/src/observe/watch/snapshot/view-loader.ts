/**
 * Loads the details of the locks that one snapshot shows. There may be far more keys than a snapshot can load, so this file also chooses
 * the keys, and remembers those whose state has remained unknown.
 */
import { RECENT_MS } from '../../../core/diagnostics/call-history.js';
import { LockUnavailableError } from '../../../contracts/lock-error.js';
import type { ListedProcess } from '../../../contracts/lock-list.js';
import type { LockState } from '../../../contracts/lock-strategy.js';
import { LOST_WEIGHT, MAY_BE_STUCK_WEIGHT, WANTED_WEIGHT } from '../key-ranking.js';
import { buildLockView, type LockView, type TemplateStats } from '../model/lock-view.js';
import { SAMPLE_KEYS_ANSWER, type KeyReport, type Summary } from '../model/peer-protocol.js';
import { needsStore, sortWorstFirst } from '../model/trouble-ranking.js';
import type { ClusterQuery } from './cluster-query.js';
import type { RecentlyFreeKeys } from './recently-free-keys.js';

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

/** What the processes and the store have responded to a snapshot's first question: which keys fit the request? */
export interface Survey {
  /** The response of each process, by the process's name in the store. */
  readonly summaries: ReadonlyMap<string, Summary>;
  /** The held locks that the store has listed, by key. */
  readonly listed: ReadonlyMap<string, LockState>;
  readonly processes: ReadonlyMap<string, ListedProcess>;
  readonly templates: ReadonlyMap<string, TemplateStats>;
  /** The keys that have been held for over 30 seconds. */
  readonly longHeld: ReadonlySet<string>;
  /** The keys that fit the request, with their urgency scores (weights), the most urgent first. */
  readonly candidates: ReadonlyMap<string, number>;
}

export class ViewLoader {
  readonly views: Map<string, LockView> = new Map();
  /** The keys for which it is still unknown whether their lock is stuck. Only the store could tell, and it has not reported on them yet. */
  readonly unclear: Set<string> = new Set();
  /** The keys that calls have waited for, and whose locks the store has reported as not stuck. */
  clear: ReadonlySet<string> = new Set();
  /** Whether a process that responded to the first question has missed a later one. */
  isAnswerMissing: boolean = false;

  /** @param key - the requested key, if the snapshot is about one lock */
  constructor(
    private readonly query: ClusterQuery,
    private readonly survey: Survey,
    private readonly key: string | undefined,
  ) {}

  /** Returns the `limit` keys with the most serious trouble. If more keys fit the request, short reports on `checked` keys decide. */
  async findWorst(limit: number, checked: number): Promise<readonly string[]> {
    const { candidates, summaries } = this.survey;
    const ranked = [...candidates.keys()];
    if (ranked.length > limit)
      await this.load(ranked.slice(0, Math.min(checked, MAX_BRIEF_REPORTS / summaries.size)), true);
    return [...new Set([...sortWorstFirst(this.views).map((view) => view.key), ...ranked])].slice(0, limit);
  }

  /** Loads the views of these keys from the processes and the store. A brief view is only good for ranking and counting. */
  async load(keys: readonly string[], isBrief = false): Promise<void> {
    if (keys.length === 0) return;
    const { query } = this;
    const { summaries, listed } = this.survey;
    const names = [...summaries.keys()].filter((process) => process !== query.strategy.peers?.name);
    const unlisted = keys.filter((key) => !isBrief && !listed.has(key)).slice(0, MAX_INSPECTED);
    const [answers, inspected] = await Promise.all([
      query.ask(
        { about: 'keys', keys, siblings: this.key !== undefined, isBrief },
        SAMPLE_KEYS_ANSWER,
        names,
      ),
      query.inspect(unlisted),
    ]);
    this.isAnswerMissing ||= answers.size < summaries.size;
    const reports = new Map(keys.map((key) => [key, new Map<string, KeyReport>()]));
    for (const [process, answer] of answers) {
      for (const report of answer.keys) reports.get(report.key)?.set(process, report);
    }
    for (const [key, reported] of reports)
      this.addView(key, reported, listed.get(key) ?? inspected[unlisted.indexOf(key)], isBrief);
  }

  /**
   * Loads the locks that may explain the trouble of the loaded ones, and further locks that may be stuck.
   *
   * @param worst - the result of `findWorst`, whose keys have been looked up in the store already
   * @param cleared - the keys that the store has reported as not stuck to earlier snapshots of this strategy
   */
  async loadSuspects(worst: readonly string[], cleared: RecentlyFreeKeys): Promise<void> {
    const { query, views, unclear, key } = this;
    const related = relatedTo([...views.values()]).filter((each) => views.get(each)?.isBrief !== false);
    const tried = key === undefined ? worst.slice(0, MAX_INSPECTED) : [key];
    // Finds the keys that calls have waited for, although no process reports a holder. Usually such a lock is free by now. But a holder could
    // also hang in a process that sends no reports, so the next statement looks these keys up in the store.
    const unexplained = (query.onlyInspects && key === undefined ? [...this.survey.candidates] : [])
      .filter(
        ([each, weight]) =>
          (unclear.has(each) || !views.has(each)) && weight >= WANTED_WEIGHT && weight < LOST_WEIGHT,
      )
      .map(([each]) => each);
    this.clear = await cleared.findAmong(unexplained, MAX_UNCLEAR, (keys) => query.inspect(keys));
    for (const each of this.clear) unclear.delete(each);
    const doubtful = new Set([...unclear, ...unexplained.filter((each) => !this.clear.has(each))]);
    const untried = [...doubtful].filter((each) => !tried.includes(each)).slice(0, MAX_UNCLEAR);
    await this.load([...new Set([...untried, ...related])].slice(0, MAX_INSPECTED));
  }

  private addView(
    key: string,
    reports: ReadonlyMap<string, KeyReport>,
    storeState: LockState | undefined,
    isBrief: boolean,
  ): void {
    const { query } = this;
    const { name, strategy } = query;
    const { processes, templates, candidates } = this.survey;
    const view = buildLockView({
      key,
      strategy: name,
      reports,
      storeState,
      processes,
      templates,
      hasPeers: strategy.peers !== undefined,
      storeListsLocks: strategy.list !== undefined,
    });
    this.views.set(key, { ...view, isBrief });
    const weight = candidates.get(key) ?? WANTED_WEIGHT;
    const mayBeStuck =
      weight >= MAY_BE_STUCK_WEIGHT && ![...reports.values()].some(({ isClosed }) => isClosed);
    if (query.onlyInspects && storeState === undefined && mayBeStuck && needsStore(view, query.isAlone))
      this.unclear.add(key);
    else this.unclear.delete(key);
    // No process reports a holder for the requested key, and the store has not responded. So it is unknown whether the lock is free.
    // Record a failure, so that the dashboard doesn't show the lock as free.
    if (
      key === this.key &&
      view.holders.length === 0 &&
      storeState === undefined &&
      strategy.inspect !== undefined
    )
      query.failure ??= new LockUnavailableError('it does not answer', { key, strategy: name });
  }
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
