/**
 * Asks the processes and the store of one strategy, on behalf of one snapshot. No query throws. The query remembers who has responded and
 * what has failed instead, so that the snapshot can say what it may have missed.
 */
import { setImmediate as turn, setTimeout as sleep } from 'node:timers/promises';
import { LockUnavailableError } from '../../../contracts/lock-error.js';
import { MAX_LISTED } from '../../../contracts/lock-list.js';
import type { LockState, LockStrategy } from '../../../contracts/lock-strategy.js';
import type { PostedNotice } from '../../../contracts/trouble-notices.js';
import type { LockTracker } from '../../../core/diagnostics/lock-tracker.js';
import { keyMatcher } from '../model/key-search.js';
import {
  matchesShape,
  SAMPLE_ANSWER,
  tryParseJson,
  type Answer,
  type KeysAnswer,
  type Question,
} from '../model/peer-protocol.js';
import { respondTo } from '../process-report.js';
import { parseNotices, responseFromNotices } from '../trouble-notices.js';

/** How long the store may take to look up single keys. After that time, the snapshot is built without the missing results. */
const INSPECT_TIMEOUT_MS = 500;
/**
 * How long the store may take to list all locks. This is much longer than the timeout for single keys, because the snapshot would be wrong
 * without the list.
 */
const LIST_TIMEOUT_MS = 5_000;
/** The name of this process if the store has no names for processes. */
const THIS_PROCESS = 'this process';

export class ClusterQuery {
  /** True if other processes share the locks, but this process can't ask them about their calls, as with `sqlLock()` or `typeormLock()`. */
  readonly isAlone: boolean;
  /** True if the snapshot gets no list of all holders from the store, and so has to look up single keys there. */
  readonly onlyInspects: boolean;
  /** The processes that have responded, by their names in the store. */
  readonly answered: Map<string, Answer> = new Map();
  /** The hosts whose responses this version of the library can't read. */
  readonly unreadableHosts: Set<string> = new Set();
  /** Set if the store, and therefore the other processes, could not be queried. */
  failure: Error | undefined;
  /** All notices in the store, also those of this process and of other strategies. */
  posted: readonly PostedNotice[] = [];
  /** The other processes that have written notices for this strategy. */
  posters: readonly KeysAnswer[] = [];

  /** @param calls - the calls of this process. Undefined in the CLI, which only observes and has no locks. */
  constructor(
    readonly name: string,
    readonly strategy: LockStrategy,
    private readonly calls: LockTracker | undefined,
    private readonly listTimeout: number = LIST_TIMEOUT_MS,
  ) {
    const { peers, traits } = strategy;
    this.isAlone = peers === undefined && traits.scope === 'shared';
    this.onlyInspects = peers !== undefined || (this.isAlone && strategy.list === undefined);
  }

  /** Reads the notices, from which `ask` answers for the processes that can't be queried. */
  async readNotices(otherStrategies?: readonly string[]): Promise<void> {
    const { notices } = this.strategy;
    if (notices === undefined) return;
    this.posted = (await this.recordFailure(awaitOrTimeOut(notices.read(), this.listTimeout))) ?? [];
    this.posters = parseNotices(this.posted, this.calls, otherStrategies);
  }

  /** Asks this process, and the other processes that `names` lists, or all of them. Returns the responses that look like `sample`. */
  async ask<Kind extends Answer>(
    question: Question,
    sample: Kind,
    names?: readonly string[],
  ): Promise<ReadonlyMap<string, Kind>> {
    const { name, calls } = this;
    const { peers } = this.strategy;
    const asked = peers && this.recordFailure(peers.ask(JSON.stringify(question), names));
    const answers = new Map<string, Kind>();
    const add = (process: string, answer: unknown): void => {
      if (!matchesShape(answer, SAMPLE_ANSWER)) return;
      this.answered.set(process, answer);
      if (matchesShape(answer, sample)) answers.set(process, answer);
      else this.unreadableHosts.add(answer.host);
    };
    if (calls !== undefined) add(peers?.name ?? THIS_PROCESS, respondTo(question, calls, name, peers));
    for (const poster of this.posters) add(poster.application, responseFromNotices(poster, question));
    for (const [process, text] of (await asked) ?? []) add(process, tryParseJson(text));
    return answers;
  }

  /** The held locks that the store lists, by key. See {@link listOf}. */
  async list(search: string | undefined): Promise<ReadonlyMap<string, LockState>> {
    // Don't request the list from a store that has just failed to respond, because that would time out as well.
    if (this.failure !== undefined) return new Map();
    return (await this.recordFailure(listOf(this.strategy, search, this.listTimeout))) ?? new Map();
  }

  /** Looks up each key in the store. A key's item in the result is undefined or missing if the store has not reported that key in time. */
  async inspect(keys: readonly string[]): Promise<readonly (LockState | undefined)[]> {
    const { strategy } = this;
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

  private recordFailure<Result>(response: Promise<Result>): Promise<Result | undefined> {
    return response.catch((error: Error) => void (this.failure = error));
  }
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
    !key.startsWith('@tick:') && holders.some(({ closedBy }) => closedBy !== 'holdAtLeast');
  return new Map(locks.filter(isHeld).map((lock) => [lock.key, lock]));
}
