/**
 * Statistics of this process's recent locked calls, for `LockService.list` and the dashboard. `LockTracker`
 * writes them, and `observe/watch/process-report.ts` reads them. Read `CallHistory` first, then
 * `TemplateHistory` and `ContendedKey`.
 *
 * The statistics have one **row** per key template, such as `stock:<id>`.
 */
import { HttpException } from '@nestjs/common';
import type { JobOutcome } from '../../contracts/job-record.js';
import { LockUnavailableError } from '../../contracts/lock-error.js';
import type { LockEvent } from '../../contracts/lock-events.js';
import { OTHER_KEYS, resourceOf } from '../../contracts/keys/lock-key.js';
import { MAX_REMEMBERED_CALLS } from '../../contracts/lock-list.js';
import type { LockRequest } from '../../contracts/lock-strategy.js';
import { summarizeError, errorText } from './error-summary.js';
import type { HoldingCall, PoolWait } from '../call/holding-call.js';
import type { KeyRequest } from '../call/call-spec.js';

/** The length of one time bucket of {@link Activity}, in milliseconds. */
export const STEP = 10_000;
export const STEPS = 90;
/** The time that the history covers (milliseconds). */
export const FIFTEEN_MINUTES = STEP * STEPS;

/** How long a rejected call is treated as recent. A lock with a recent rejection is shown as needed by other calls. */
export const RECENT_MS = 60_000;

/**
 * Once there are this many rows, only the templates of decorated methods get a new row. All other new keys
 * share one row.
 */
const MAX_TEMPLATES = 100;
/**
 * A key without a colon, such as a random word, may get a row of its own. This limits the number of rows
 * without a colon, because millions of them would hide the templates.
 */
const MAX_SINGLE_KEYS = 50;
const MAX_CONTENDED = 200;
/**
 * {@link ContendedKeys} keeps up to this many older keys because of a recent rejection. Each key takes about
 * 3 KB.
 */
const MAX_STILL_REFUSED = 1_000;
/** A call that waits longer than this for its lock counts as contention. */
const CONTENDED_WAIT_MS = 10;
const MAX_TURNED_AWAY = 64;
const MAX_LOSSES = 32;
const MAX_FAILED_RUNS = 64;

/** How the run of a job has ended. `interrupted` means that the run lost its lock. */
export type RunEnding = Exclude<JobOutcome, 'running'>;

/** One entry of the call history: a period in which a call held a key, a failed wait for a key, or a skipped run of a job. */
export interface PastCall {
  readonly key: string;
  readonly label: string;
  readonly from: number;
  readonly to: number;
  /** When the call's `holdAtLeast` ends, until which the key stays blocked. */
  readonly closedUntil?: number;
  readonly poolWait?: PoolWait | undefined;
  /** Only for a lost lock: whether the lock was released by force. */
  readonly isForced?: boolean;
  /** Only for a job whose method ran: how the run ended. */
  readonly outcome?: RunEnding;
  /** Only for a job that threw: the class and code of the error. */
  readonly error?: string;
  /** Only for a call whose wait timed out: the other keys that were held around the call meanwhile. Undefined with `waitTime: 0`. */
  readonly held?: readonly string[];
}

/** One call's wait for one key, and its time as the holder, as input for the lock statistics. Times are by `performance.now()`. */
interface TimedCall {
  readonly keyRequest: KeyRequest;
  readonly template: TemplateHistory;
  readonly startedAt: number;
  readonly takenAt: number;
  readonly held?: readonly string[];
  readonly work?: Pick<HoldingCall, 'hasFailed' | 'failure' | 'poolWait'>;
}

/** The data that a {@link TemplateHistory} copies from the first call with its template. */
interface TemplateInfo {
  readonly event: LockEvent;
  readonly request: Pick<LockRequest, 'limit'>;
  readonly call: Pick<KeyRequest['call'], 'options' | 'isLeader'>;
}

/**
 * The recent calls of one strategy in this process. All buffers have a fixed size, so even a million keys need no more memory. Only an
 * {@link Activity} drops data after 15 minutes. A {@link RingBuffer} and {@link Durations} keep older calls until newer calls push them
 * out.
 */
export class CallHistory {
  readonly templates = new Map<string, TemplateHistory>();
  readonly contended = new ContendedKeys();
  readonly losses = new RingBuffer<PastCall>(MAX_LOSSES);
  /** Number of calls that got a `LockUnavailableError` since a call last got a lock. */
  failures = 0;
  /**
   * The current outage of the store: when the first and the latest `LockUnavailableError` came, and how many calls got one. After a minute
   * without such an error, the next error begins a new outage. Cleared when the store works again: a call gets a lock, or the locks can be
   * listed.
   */
  outage: { readonly from: number; to: number; calls: number } | undefined;
  /** Counts all calls that got a `LockUnavailableError`. */
  readonly unavailable = new Activity();
  /** The errors that `unavailable` has counted. The error of a nested call also fails the outer calls, but must be counted only once. */
  private readonly counted = new WeakSet<Error>();
  private singleKeys = 0;

  templateHistoryOf(info: TemplateInfo): TemplateHistory {
    const { templates } = this;
    const name = templateOf(info.event);
    const known = templates.get(name);
    if (known !== undefined) return known;
    const isOther =
      info.event.template === undefined &&
      (templates.size >= MAX_TEMPLATES || (!name.includes(':') && (this.singleKeys += 1) > MAX_SINGLE_KEYS));
    return templates.getOrInsertComputed(isOther ? OTHER_KEYS : name, () => new TemplateHistory(info));
  }

  taken(call: TimedCall): void {
    const { startedAt, takenAt, template } = call;
    template.holding += 1;
    template.took(startedAt, takenAt);
    template.waits.add(takenAt - startedAt);
    if (takenAt - startedAt > CONTENDED_WAIT_MS) this.contended.of(call).took(startedAt, takenAt);
    this.failures = 0;
    this.outage = undefined;
  }

  ended(call: TimedCall, isLost: boolean, isForced = false): void {
    const { takenAt, keyRequest, template } = call;
    const { key } = keyRequest.event;
    const label = keyRequest.call.method ?? keyRequest.event.label;
    const closedUntil = takenAt + keyRequest.request.holdAtLeast;
    const now = performance.now();
    template.holding -= 1;
    this.contended.get(key)?.served(now, keyRequest.request.limit === undefined);
    if (isLost) this.losses.push({ key, label, from: takenAt, to: now, isForced });
    else template.holds.add(now - takenAt);
    const outcome = template.isJob ? outcomeOf(call, isLost) : undefined;
    const { failure, poolWait } = call.work ?? {};
    // Counts a `LockUnavailableError` even though the call had its lock. A call may get its lock from one store, such as Redis, and then
    // get no database connection for its transaction.
    if (failure?.error instanceof LockUnavailableError) this.count(failure.error, now);
    const error = outcome && failure && errorText(summarizeError(failure.error));
    const run = { key, label, from: takenAt, to: now, closedUntil, outcome, error, poolWait };
    template.past.push(run);
    if (outcome === 'succeeded') template.lastSuccess = run;
    else if (outcome !== undefined) template.failedRuns.push(run);
  }

  turnedAway(call: TimedCall): void {
    const now = performance.now();
    const { key, label } = call.keyRequest.event;
    call.template.refused(call.startedAt, now);
    const contended = this.contended.of(call);
    contended.refused(call.startedAt, now);
    const held = call.keyRequest.request.waitTime > 0 ? call.held : undefined;
    contended.turnedAway.push({ key, label, from: call.startedAt, to: now, held });
    if (call.template.isJob) call.template.skips.push({ key, label, from: now, to: now });
    // Records the rejection as a sign that the lock's holder may be stuck. Jobs (`whenBusy: 'skip'`) are left out, because another server
    // may simply win every run. The call's `holdAtLeast` is subtracted, because the holder probably keeps the lock that long on purpose.
    if (call.keyRequest.call.options.whenBusy !== 'skip')
      contended.extendRefusals(call.startedAt, call.keyRequest.request.holdAtLeast, now);
  }

  failed(call: TimedCall, error: LockUnavailableError): void {
    const now = performance.now();
    this.failures += 1;
    if (this.outage === undefined || now - this.outage.to > RECENT_MS)
      this.outage = { from: now, to: now, calls: 0 };
    this.outage.to = now;
    this.outage.calls += 1;
    call.template.refused(call.startedAt, now);
    this.count(error, now);
  }

  private count(error: LockUnavailableError, now: number): void {
    if (!this.counted.has(error)) this.unavailable.refused(now, now);
    this.counted.add(error);
  }

  /** Records that a scheduled job was skipped without requesting its key, because another server has taken this scheduled time. */
  skipped(event: LockEvent): void {
    const { key, label } = event;
    const now = performance.now();
    const job = { event, request: {}, call: { options: { whenBusy: 'skip' } } } as const;
    this.templateHistoryOf(job).skips.push({ key, label, from: now, to: now });
  }
}

/**
 * The outcome of a call with `whenBusy: 'skip'`, for the statistics of jobs. Not every such call is a job: it may be a route that throws to
 * respond with 409. That is no failed run, and no log has the error, so the result is undefined then.
 */
function outcomeOf({ work, keyRequest }: TimedCall, isLost: boolean): RunEnding | undefined {
  if (work === undefined) return undefined;
  if (isLost) return 'interrupted';
  if (work.hasFailed !== true && work.failure === undefined) return 'succeeded';
  return (keyRequest.call.isJob ?? !(work.failure?.error instanceof HttpException)) ? 'failed' : undefined;
}

/**
 * The template by which keys are grouped, such as `stock:<id>` from the decorator. Keys of `LockService` have no template, so one is
 * derived: `stock:7` becomes `stock:<…>`, and `user-7` becomes `user-<…>`.
 */
export function templateOf({ key, template }: { readonly key: string; readonly template?: string }): string {
  if (template !== undefined) return template;
  const resource = resourceOf(key);
  if (resource.length < key.length) return `${resource}:<…>`;
  const end = key.search(/[-_./][^\W_]*\d/);
  return end < 0 ? key : `${key.slice(0, end + 1)}<…>`;
}

/** Counts the granted and rejected calls of the last fifteen minutes, and their waiting time, in steps of ten seconds. */
export class Activity {
  // These are plain arrays, because creating a typed array takes microseconds, and new keys appear all the time.
  private readonly takenIn = new Array<number>(STEPS).fill(0);
  private readonly refusedIn = new Array<number>(STEPS).fill(0);
  /** For each ten-second interval, the total milliseconds that calls waited for their locks. */
  private readonly waitedIn = new Array<number>(STEPS).fill(0);
  private step = Math.floor(performance.now() / STEP);

  took(startedAt: number, now: number): void {
    increase(this.takenIn, this.advanceTo(now), 1);
    this.waited(startedAt, now);
  }

  refused(startedAt: number, now: number): void {
    increase(this.refusedIn, this.advanceTo(now), 1);
    this.waited(startedAt, now);
  }

  /** How many calls got no lock in the last minute. */
  recentRefusals(now: number): number {
    const steps = this.steps(now).turnedAway.slice(-RECENT_MS / STEP);
    return steps.reduce((total, calls) => total + calls, 0);
  }

  /**
   * The counts of all ten-second intervals, the oldest first. A list is empty if all its values are 0. `waited` is the average number of
   * calls that were waiting at the same time.
   */
  steps(now: number): Readonly<Record<'taken' | 'waited' | 'turnedAway', readonly number[]>> {
    const first = (this.advanceTo(now) + 1) % STEPS;
    const inOrder = (steps: readonly number[]): number[] =>
      steps.some((value) => value > 0) ? [...steps.slice(first), ...steps.slice(0, first)] : [];
    return {
      taken: inOrder(this.takenIn),
      turnedAway: inOrder(this.refusedIn),
      waited: inOrder(this.waitedIn).map((time) => Math.round((100 * time) / STEP) / 100),
    };
  }

  private waited(from: number, to: number): void {
    if (to - from <= CONTENDED_WAIT_MS) return;
    const oldest = (this.step - STEPS + 1) * STEP;
    for (let at = Math.max(from, oldest); at < to;) {
      const end = Math.min(to, (Math.floor(at / STEP) + 1) * STEP);
      increase(this.waitedIn, Math.floor(at / STEP) % STEPS, end - at);
      at = end;
    }
  }

  /**
   * Returns the array index of the current ten-second interval. The intervals that have passed since the last update had no calls, so they
   * are reset to 0.
   */
  private advanceTo(now: number): number {
    const step = Math.floor(now / STEP);
    for (let past = Math.max(this.step + 1, step - STEPS + 1); past <= step; past += 1) {
      const place = past % STEPS;
      this.takenIn[place] = this.refusedIn[place] = this.waitedIn[place] = 0;
    }
    this.step = step;
    return step % STEPS;
  }
}

/** The row of one template. The options of the first call are assumed for all later calls. */
export class TemplateHistory extends Activity {
  readonly waits = new Durations();
  readonly holds = new Durations();
  readonly past = new RingBuffer<PastCall>(MAX_REMEMBERED_CALLS);
  /** The recent times at which a job with this template was skipped. */
  readonly skips = new RingBuffer<PastCall>(MAX_REMEMBERED_CALLS);
  /** The runs of a job that failed or were interrupted. They are kept separately, because a frequent job soon pushes them out of `past`. */
  readonly failedRuns = new RingBuffer<PastCall>(MAX_FAILED_RUNS);
  lastSuccess: PastCall | undefined;
  /** The number of calls that currently hold a lock with this template. */
  holding = 0;
  readonly limit: number;
  /** Whether the calls skip their work when the lock is busy (`whenBusy: 'skip'`). */
  readonly isJob: boolean;
  /** Whether the lock is that of a leader election. */
  readonly isLed: boolean;
  readonly label: string;

  constructor({ event, request, call }: TemplateInfo) {
    super();
    this.limit = limitOf(request);
    this.isJob = call.options.whenBusy === 'skip';
    this.isLed = call.isLeader === true;
    this.label = event.label;
  }
}

/** How many calls may hold a lock together, for the statistics. A `shared` lock, which has no limit, counts as 1. */
export function limitOf({ limit = 1 }: Pick<LockRequest, 'limit'>): number {
  return limit === Infinity ? 1 : limit;
}

/** The statistics of one key that calls have had to wait for. */
export class ContendedKey extends Activity {
  readonly template: string;
  readonly turnedAway = new RingBuffer<PastCall>(MAX_TURNED_AWAY);
  /**
   * When this process last released an exclusive lock on the key. The current holder can't have had the lock for longer than since then.
   */
  freedAt = -Infinity;
  /** When a call of this process last released the key. */
  servedAt = -Infinity;
  /**
   * The period in which all calls of this process for the key were rejected. A long period suggests that the
   * holder is stuck. A minute without a rejection ends the period, because the lock may have been free
   * meanwhile.
   */
  private refusals: { readonly from: number; to: number } | undefined;
  /**
   * When a call last failed to get this key. A recent time may mean that the holder is stuck. Reset when this process releases an exclusive
   * lock on the key, because the key is then known not to be stuck.
   */
  openRefusalAt = -Infinity;

  constructor(event: LockEvent) {
    super();
    this.template = templateOf(event);
  }

  override refused(startedAt: number, now: number): void {
    super.refused(startedAt, now);
    this.openRefusalAt = now;
  }

  served(now: number, wasExclusive: boolean): void {
    if (wasExclusive) [this.freedAt, this.openRefusalAt] = [now, -Infinity];
    this.servedAt = now;
    this.refusals = undefined;
  }

  /**
   * Called when a call was rejected because the key was busy. Starts or extends the period {@link refusals}.
   *
   * @param excused - milliseconds to leave out at the start of the period, such as the call's `holdAtLeast`
   */
  extendRefusals(startedAt: number, excused: number, now: number): void {
    if (this.refusals !== undefined && startedAt - this.refusals.to < RECENT_MS) this.refusals.to = now;
    else this.refusals = { from: Math.max(startedAt, this.servedAt) + excused, to: now };
  }

  /**
   * The length of the period {@link refusals}, in milliseconds. The period ends at the last rejected call,
   * because the lock may have been free since then.
   */
  refusedFor(now: number): number {
    const { refusals } = this;
    return refusals !== undefined && now - refusals.to < RECENT_MS
      ? Math.max(0, refusals.to - refusals.from)
      : 0;
  }
}

/**
 * Keeps statistics about the keys that calls have had to wait for. Only the latest 200 to 400 keys are kept. An older key can stay too if a
 * call failed to get it in the last minute, because its holder may be stuck.
 */
export class ContendedKeys {
  /**
   * Lets a report warn that its list of stuck keys may be incomplete. When too many keys look stuck, the statistics of some keys are
   * dropped. This field is the time of the latest rejected call among the dropped keys.
   */
  droppedRefusalAt = -Infinity;
  private latest = new Map<string, ContendedKey>();
  private earlier = new Map<string, ContendedKey>();

  get(key: string): ContendedKey | undefined {
    return this.latest.get(key) ?? this.earlier.get(key);
  }

  /** Returns the statistics of a call's key, creating them if needed, and marks the key as recently used. */
  of({ keyRequest: { event } }: TimedCall): ContendedKey {
    const known = this.latest.get(event.key);
    if (known !== undefined) return known;
    const key = this.earlier.get(event.key) ?? new ContendedKey(event);
    // Old keys are dropped a whole map at a time, because deleting them one by one costs the garbage collector ten microseconds per key.
    if (this.latest.size === MAX_CONTENDED) {
      this.earlier = new Map([...this.stillRefused(), ...this.latest]);
      this.latest = new Map();
    }
    this.latest.set(event.key, key);
    return key;
  }

  all(): ReadonlyMap<string, ContendedKey> {
    return new Map([...this.earlier, ...this.latest]);
  }

  /**
   * Returns the old keys that stay because of a recent rejection. Otherwise many harmless keys, each
   * contended once by a double click, would push out the only sign of a stuck key.
   */
  private stillRefused(): readonly [string, ContendedKey][] {
    const since = performance.now() - RECENT_MS;
    const keys = [...this.earlier].filter(
      ([key, { openRefusalAt }]) => openRefusalAt > since && !this.latest.has(key),
    );
    for (const [, { openRefusalAt }] of keys.splice(0, keys.length - MAX_STILL_REFUSED))
      this.droppedRefusalAt = Math.max(this.droppedRefusalAt, openRefusalAt);
    return keys;
  }
}

/** Keeps the last `size` items, and overwrites older ones. */
export class RingBuffer<T> {
  private readonly items: T[] = [];
  private place = 0;

  constructor(readonly size: number) {}

  push(item: T): void {
    this.items[this.place] = item;
    this.place = (this.place + 1) % this.size;
  }

  /** All items, the oldest first. */
  all(): readonly T[] {
    return [...this.items.slice(this.place), ...this.items.slice(0, this.place)];
  }
}

/**
 * The number of histogram buckets. The smallest is a sixteenth of a millisecond wide, and larger ones are an eighth of their value wide.
 */
const BUCKETS = 232;
const MAX_UNITS = 2 ** 31 - 1;
/**
 * When the histogram has this many durations, each count is halved, so that old durations matter less than recent ones. A count of 1
 * becomes 0.
 */
const MAX_DURATIONS = 10_000;

/** A histogram of wait or hold times, from which percentiles are computed. */
export class Durations {
  private readonly counts = new Uint16Array(BUCKETS);
  private count = 0;

  add(duration: number): void {
    const units = Math.min(MAX_UNITS, duration * 16) | 0;
    const power = 28 - Math.clz32(units);
    const bucket = units < 8 ? units : (power + 1) * 8 + ((units >> power) & 7);
    increase(this.counts, bucket, 1);
    this.count += 1;
    if (this.count >= MAX_DURATIONS) this.halve();
  }

  /** The non-empty buckets as a flat list: bucket, count, bucket, count, and so on. */
  pairs(): readonly number[] {
    const pairs: number[] = [];
    this.counts.forEach((count, bucket) => count > 0 && pairs.push(bucket, count));
    return pairs;
  }

  private halve(): void {
    this.count = 0;
    this.counts.forEach((count, bucket) => (this.count += this.counts[bucket] = count >> 1));
  }
}

/**
 * The 99th percentile of a histogram of durations, in milliseconds. Undefined if the histogram has no more than `ignored` durations.
 *
 * @param pairs - the histogram, from {@link Durations.pairs}. The lists of several processes may be concatenated.
 * @param ignored - how many of the longest durations are outliers, which the result never comes from
 */
export function usualDuration(pairs: readonly number[] = [], ignored = 0): number | undefined {
  const counts = new Array<number>(BUCKETS).fill(0);
  let left = 0;
  for (let at = 0; at < pairs.length; at += 2) {
    const [bucket = 0, count = 0] = [pairs[at], pairs[at + 1]];
    increase(counts, bucket, count);
    left += count;
  }
  if (left <= ignored) return undefined;
  left = Math.min(0.99 * left, left - ignored);
  const bucket = counts.findIndex((count) => (left -= count) <= 0);
  if (bucket < 8) return bucket / 16;
  const power = (bucket >> 3) - 1;
  return ((8.5 + (bucket & 7)) * 2 ** power) / 16;
}

export function increase(counts: { [place: number]: number }, place: number, by: number): void {
  counts[place] = (counts[place] ?? 0) + by;
}
