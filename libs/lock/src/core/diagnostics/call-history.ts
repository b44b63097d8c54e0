/**
 * What the calls of this process did lately, for `LockService.list` and the live page. `LockTracker` writes it, and
 * `observe/watch/process-report.ts` reads it. Read `CallHistory` first, then `TemplateHistory` and `ContendedKey`.
 */
import { HttpException } from '@nestjs/common';
import type { JobOutcome } from '../../contracts/job-record.js';
import { LockUnavailableError } from '../../contracts/lock-error.js';
import type { LockEvent } from '../../contracts/lock-events.js';
import { OTHER_KEYS, resourceOf } from '../../contracts/keys/lock-key.js';
import { MAX_REMEMBERED_CALLS } from '../../contracts/lock-list.js';
import type { LockRequest } from '../../contracts/lock-strategy.js';
import { errorFacts, errorText } from './error-summary.js';
import type { HoldingCall, PoolWait } from '../call/holding-call.js';
import type { KeyRequest } from '../call/call-spec.js';

/** Milliseconds of one step of {@link Activity}. */
export const STEP = 10_000;
export const STEPS = 90;
/** The time that the history covers (milliseconds). */
export const FIFTEEN_MINUTES = STEP * STEPS;

/** How long a call that was turned away counts as waiting (milliseconds). */
export const RECENT = 60_000;

/** From this number of rows on, only templates of methods get their own. All others share one. */
const MAX_TEMPLATES = 100;
/** Maximum number of these rows for keys without a colon, such as UUIDs: millions of them would hide the templates. */
const MAX_SINGLE_KEYS = 50;
const MAX_CONTENDED = 200;
/** Maximum number of older contended keys that stay because they may be stuck, about 3 KB each. */
const MAX_STILL_REFUSED = 1_000;
/** A longer wait counts as contention (milliseconds). */
const CONTENDED_WAIT = 10;
const MAX_TURNED_AWAY = 64;
const MAX_LOSSES = 32;
const MAX_FAILED_RUNS = 64;

/** The label of leaders, which hold their lock as long as they can. */
export const LEADER = 'LockService.lead';

/** How the run of a job has ended. `interrupted`: it lost its lock. */
export type RunEnding = Exclude<JobOutcome, 'running'>;

/** Something that happened to a key. */
export interface PastCall {
  readonly key: string;
  readonly label: string;
  readonly from: number;
  readonly to: number;
  /** The end of its `holdAtLeast`. */
  readonly closedUntil?: number;
  readonly poolWait?: PoolWait | undefined;
  /** Of a loss: whether the lock was released by force. */
  readonly isForced?: boolean;
  /** Of a job whose method ran. */
  readonly outcome?: RunEnding;
  /** Of a job that threw: the class and code. */
  readonly error?: string;
  /** Of a call that waited in vain: the locks that it held meanwhile. Undefined for a non-waiting call. */
  readonly held?: readonly string[];
}

/** One call and one lock. Times are of `performance.now()`. */
interface TimedCall {
  readonly facts: KeyRequest;
  readonly template: TemplateHistory;
  readonly startedAt: number;
  readonly takenAt: number;
  readonly held?: readonly string[];
  readonly work?: Pick<HoldingCall, 'hasFailed' | 'failure' | 'poolWait'>;
}

/** What a template takes from its first call. */
interface TemplateFacts {
  readonly event: LockEvent;
  readonly request: Pick<LockRequest, 'limit'>;
  readonly call: Pick<KeyRequest['call'], 'options'>;
}

/**
 * What a strategy's calls did here, in buffers of fixed size: a million keys need no more. Only an {@link Activity} forgets after
 * 15 minutes. A {@link Ring} and {@link Durations} keep older calls until newer ones push them out.
 */
export class CallHistory {
  readonly templates = new Map<string, TemplateHistory>();
  readonly contended = new ContendedKeys();
  readonly losses = new Ring<PastCall>(MAX_LOSSES);
  /** Number of calls that got a `LockUnavailableError` since a call last got a lock. */
  failures = 0;
  /** The latest of those, without a pause of a minute between two. A survey that reaches the store ends them, too. */
  outage: { readonly from: number; to: number; calls: number } | undefined;
  /** All calls that got one. */
  readonly unavailable = new Activity();
  /** An error also ends the calls around its own, and is counted once. */
  private readonly counted = new WeakSet<Error>();
  private singleKeys = 0;

  templateHistoryOf(facts: TemplateFacts): TemplateHistory {
    const { templates } = this;
    const name = templateOf(facts.event);
    const known = templates.get(name);
    if (known !== undefined) return known;
    const isOther =
      facts.event.template === undefined &&
      (templates.size >= MAX_TEMPLATES || (!name.includes(':') && (this.singleKeys += 1) > MAX_SINGLE_KEYS));
    return templates.getOrInsertComputed(isOther ? OTHER_KEYS : name, () => new TemplateHistory(facts));
  }

  taken(call: TimedCall): void {
    const { startedAt, takenAt, template } = call;
    template.holding += 1;
    template.took(startedAt, takenAt);
    template.waits.add(takenAt - startedAt);
    if (takenAt - startedAt > CONTENDED_WAIT) this.contended.of(call).took(startedAt, takenAt);
    this.failures = 0;
    this.outage = undefined;
  }

  ended(call: TimedCall, isLost: boolean, isForced = false): void {
    const { takenAt, facts, template } = call;
    const { key } = facts.event;
    const label = facts.call.method ?? facts.event.label;
    const closedUntil = takenAt + facts.request.holdAtLeast;
    const now = performance.now();
    template.holding -= 1;
    this.contended.get(key)?.served(now, facts.request.limit === undefined);
    if (isLost) this.losses.push({ key, label, from: takenAt, to: now, isForced });
    else template.holds.add(now - takenAt);
    const outcome = template.isJob ? outcomeOf(call, isLost) : undefined;
    const { failure, poolWait } = call.work ?? {};
    // The lock of another store may be granted, and its transaction then get no connection.
    if (failure?.error instanceof LockUnavailableError) this.count(failure.error, now);
    const error = outcome && failure && errorText(errorFacts(failure.error));
    const run = { key, label, from: takenAt, to: now, closedUntil, outcome, error, poolWait };
    template.past.push(run);
    if (outcome === 'succeeded') template.lastSuccess = run;
    else if (outcome !== undefined) template.failedRuns.push(run);
  }

  turnedAway(call: TimedCall): void {
    const now = performance.now();
    const { key, label } = call.facts.event;
    call.template.refused(call.startedAt, now);
    const contended = this.contended.of(call);
    contended.refused(call.startedAt, now);
    const held = call.facts.request.waitTime > 0 ? call.held : undefined;
    contended.turnedAway.push({ key, label, from: call.startedAt, to: now, held });
    if (call.template.isJob) call.template.skips.push({ key, label, from: now, to: now });
    // Another server may win each run of a job, and a `holdAtLeast` like this call's keeps a lock on purpose.
    if (call.facts.call.options.whenBusy !== 'skip')
      contended.missed(call.startedAt, call.facts.request.holdAtLeast, now);
  }

  failed(call: TimedCall, error: LockUnavailableError): void {
    const now = performance.now();
    this.failures += 1;
    if (this.outage === undefined || now - this.outage.to > RECENT)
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

  /** A job was skipped without a call for its key, because another server has claimed its tick. */
  skipped(event: LockEvent): void {
    const { key, label } = event;
    const now = performance.now();
    const job = { event, request: {}, call: { options: { whenBusy: 'skip' } } } as const;
    this.templateHistoryOf(job).skips.push({ key, label, from: now, to: now });
  }
}

/** The error of a call that is no job is its caller's answer, such as a route's 409. No log has it. */
function outcomeOf({ work, facts }: TimedCall, isLost: boolean): RunEnding | undefined {
  if (work === undefined) return undefined;
  if (isLost) return 'interrupted';
  if (work.hasFailed !== true && work.failure === undefined) return 'succeeded';
  return (facts.call.isJob ?? !(work.failure?.error instanceof HttpException)) ? 'failed' : undefined;
}

/** The key as it stands on the method. Keys of `LockService` have none: `stock:7` counts as `stock:<…>`, `user-7` as `user-<…>`. */
export function templateOf({ key, template }: { readonly key: string; readonly template?: string }): string {
  if (template !== undefined) return template;
  const resource = resourceOf(key);
  if (resource.length < key.length) return `${resource}:<…>`;
  const end = key.search(/[-_./][^\W_]*\d/);
  return end < 0 ? key : `${key.slice(0, end + 1)}<…>`;
}

/** Fifteen minutes in steps of ten seconds. */
export class Activity {
  // No typed arrays: creating one takes microseconds, and new keys come all the time.
  private readonly takenIn = new Array<number>(STEPS).fill(0);
  private readonly refusedIn = new Array<number>(STEPS).fill(0);
  /** Milliseconds that calls waited. */
  private readonly waitedIn = new Array<number>(STEPS).fill(0);
  private step = Math.floor(performance.now() / STEP);

  took(startedAt: number, now: number): void {
    increase(this.takenIn, this.goTo(now), 1);
    this.waited(startedAt, now);
  }

  refused(startedAt: number, now: number): void {
    increase(this.refusedIn, this.goTo(now), 1);
    this.waited(startedAt, now);
  }

  /** How many calls were refused in the last minute. */
  recentRefusals(now: number): number {
    const steps = this.steps(now).turnedAway.slice(-RECENT / STEP);
    return steps.reduce((total, calls) => total + calls, 0);
  }

  /** The oldest step first; empty when all are 0. `waited` is how many calls waited at one time, on average. */
  steps(now: number): Readonly<Record<'taken' | 'waited' | 'turnedAway', readonly number[]>> {
    const first = (this.goTo(now) + 1) % STEPS;
    const inOrder = (steps: readonly number[]): number[] =>
      steps.some((value) => value > 0) ? [...steps.slice(first), ...steps.slice(0, first)] : [];
    return {
      taken: inOrder(this.takenIn),
      turnedAway: inOrder(this.refusedIn),
      waited: inOrder(this.waitedIn).map((time) => Math.round((100 * time) / STEP) / 100),
    };
  }

  private waited(from: number, to: number): void {
    if (to - from <= CONTENDED_WAIT) return;
    const oldest = (this.step - STEPS + 1) * STEP;
    for (let at = Math.max(from, oldest); at < to;) {
      const end = Math.min(to, (Math.floor(at / STEP) + 1) * STEP);
      increase(this.waitedIn, Math.floor(at / STEP) % STEPS, end - at);
      at = end;
    }
  }

  /** Returns the index of the current step. The steps since the last call were empty, so it sets them to 0. */
  private goTo(now: number): number {
    const step = Math.floor(now / STEP);
    for (let past = Math.max(this.step + 1, step - STEPS + 1); past <= step; past += 1) {
      const place = past % STEPS;
      this.takenIn[place] = this.refusedIn[place] = this.waitedIn[place] = 0;
    }
    this.step = step;
    return step % STEPS;
  }
}

/** All keys of one template. The options of its first call count for all of its calls. */
export class TemplateHistory extends Activity {
  readonly waits = new Durations();
  readonly holds = new Durations();
  readonly past = new Ring<PastCall>(MAX_REMEMBERED_CALLS);
  /** When a job was skipped. */
  readonly skips = new Ring<PastCall>(MAX_REMEMBERED_CALLS);
  /** The runs of a job that failed or were interrupted. A frequent job soon pushes them out of `past`. */
  readonly failedRuns = new Ring<PastCall>(MAX_FAILED_RUNS);
  lastSuccess: PastCall | undefined;
  /** Calls that hold a lock now. */
  holding = 0;
  readonly limit: number;
  /** Whether its calls skip their work when the lock is busy. */
  readonly isJob: boolean;
  /** Whether its holder is a leader. */
  readonly isLed: boolean;
  readonly label: string;

  constructor({ event, request, call }: TemplateFacts) {
    super();
    this.limit = limitOf(request);
    this.isJob = call.options.whenBusy === 'skip';
    this.isLed = event.label === LEADER;
    this.label = event.label;
  }
}

/** How many calls may hold a lock together. It is 1 for readers (`shared`), whose number has no limit. */
export function limitOf({ limit = 1 }: Pick<LockRequest, 'limit'>): number {
  return limit === Infinity ? 1 : limit;
}

/** One key that calls waited for. */
export class ContendedKey extends Activity {
  readonly template: string;
  readonly turnedAway = new Ring<PastCall>(MAX_TURNED_AWAY);
  /** When a call of this process last released it as its only holder. Each present holder has come since. */
  freedAt = -Infinity;
  /** When a call of this process last released it. */
  servedAt = -Infinity;
  /** The refusals since a call was served. A minute without any ends them, because the lock may have been free meanwhile. */
  private refusals: { readonly from: number; to: number } | undefined;
  /** When a call was last refused, unless this process has released the lock as its only holder since. That holder may be stuck. */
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

  /** @param excused - milliseconds at the start of the refusals that don't count */
  missed(startedAt: number, excused: number, now: number): void {
    if (this.refusals !== undefined && startedAt - this.refusals.to < RECENT) this.refusals.to = now;
    else this.refusals = { from: Math.max(startedAt, this.servedAt) + excused, to: now };
  }

  /** For how many milliseconds this process has had all its calls refused. Since the last refusal, the lock may have been free. */
  refusedFor(now: number): number {
    const { refusals } = this;
    return refusals !== undefined && now - refusals.to < RECENT
      ? Math.max(0, refusals.to - refusals.from)
      : 0;
  }
}

/** Keys that calls waited for: the last 200 to 400, and older ones with an open refusal in the last minute. */
export class ContendedKeys {
  /** The time of the latest open refusal whose key had no room any more. */
  droppedRefusalAt = -Infinity;
  private latest = new Map<string, ContendedKey>();
  private earlier = new Map<string, ContendedKey>();

  get(key: string): ContendedKey | undefined {
    return this.latest.get(key) ?? this.earlier.get(key);
  }

  /** Returns the key of a call, and keeps it among the latest. */
  of({ facts: { event } }: TimedCall): ContendedKey {
    const known = this.latest.get(event.key);
    if (known !== undefined) return known;
    const key = this.earlier.get(event.key) ?? new ContendedKey(event);
    // Two maps, because deleting the oldest keys one by one costs the garbage collector ten microseconds per key.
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

  /** Healthy keys, such as those of double clicks, must not push out the only sign of a stuck one. */
  private stillRefused(): readonly [string, ContendedKey][] {
    const since = performance.now() - RECENT;
    const keys = [...this.earlier].filter(
      ([key, { openRefusalAt }]) => openRefusalAt > since && !this.latest.has(key),
    );
    for (const [, { openRefusalAt }] of keys.splice(0, keys.length - MAX_STILL_REFUSED))
      this.droppedRefusalAt = Math.max(this.droppedRefusalAt, openRefusalAt);
    return keys;
  }
}

/** The last `size` items. */
export class Ring<T> {
  private readonly items: T[] = [];
  private place = 0;

  constructor(readonly size: number) {}

  push(item: T): void {
    this.items[this.place] = item;
    this.place = (this.place + 1) % this.size;
  }

  /** The oldest first. */
  all(): readonly T[] {
    return [...this.items.slice(this.place), ...this.items.slice(0, this.place)];
  }
}

/** Durations are counted in buckets that are an eighth of their value wide, from a sixteenth of a millisecond on. */
const BUCKETS = 232;
const MAX_UNITS = 2 ** 31 - 1;
/** At this number of durations each count is halved, so that recent durations weigh more. A count of 1 becomes 0. */
const MAX_DURATIONS = 10_000;

/** How long something takes, for percentiles. */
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

  /** Pairs of a bucket and its count. */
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

/** The 99th percentile of {@link Durations.pairs}, those of several processes in a row. Undefined without any. It is never one of the `ignored` longest. */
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
