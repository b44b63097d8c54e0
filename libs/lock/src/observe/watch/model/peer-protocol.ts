import type { RunEnding } from '../../../core/diagnostics/call-history.js';
import type { LockHolder } from '../../../contracts/lock-strategy.js';

/*
 * The JSON messages with which one process queries the others about their locks. It first asks which keys
 * matter (`SummaryQuestion`), and then asks for the details of those keys (`KeysQuestion`). All times are
 * ages: milliseconds before the response, by the clock of the responding process.
 *
 * Processes with different versions of the library query each other, and some strategies write a `KeysAnswer`
 * to the store, as a **notice** that other processes read later. So a new field must be optional, and an
 * existing field must keep its meaning.
 */

export type Question = SummaryQuestion | KeysQuestion;

export interface SummaryQuestion {
  readonly about: 'summary';
  /** Which keys to report: those in trouble, all that calls hold or wait for (`in use`), or also those that were held recently (`used`). */
  readonly which: 'troubled' | 'in use' | 'used';
  /** Part of a key, method, server or trace id. Ignored if `which` is `troubled`. */
  readonly search?: string;
  readonly limit: number;
  /**
   * Asks a process to also report each lock that it has held for over a second, even if none of its own calls waits for that lock. Calls in
   * other processes may be waiting, and with some strategies only the store knows that. Used only if `which` is `troubled`.
   */
  readonly withHeld?: boolean;
  /**
   * True if the sender of this request can see all lock holders by itself, for example in the store's list of locks. If it can't, a holder
   * may hang unseen, so the responding process marks every key that its calls have found busy as urgent. Used only if `which` is
   * `troubled`.
   */
  readonly knowsHolders?: boolean;
  /**
   * How many of its long holds ({@link LongHold}) the process should report, the oldest first, whether or not
   * calls wait for them.
   */
  readonly oldest?: number;
}

export interface KeysQuestion {
  readonly about: 'keys';
  readonly keys: readonly string[];
  /** Whether to report other keys of the same key templates too, such as `stock:8` for `stock:7`. */
  readonly siblings: boolean;
  /** Whether to report only what is needed to detect trouble. This keeps the response small when there are many keys. */
  readonly isBrief?: boolean;
}

/** The fields of every response, which identify the responding process. */
export interface Answer {
  readonly host: string;
  readonly pid: number;
  /** The id of the application. Each strategy of an application responds separately, with the same id. */
  readonly application: string;
}

export interface Summary extends Answer {
  /** How many milliseconds of call history the process has. */
  readonly age?: number;
  /** How many calls have failed since the store last responded. `failingFor` says how many milliseconds ago the first of them failed. */
  readonly failures: number;
  readonly failingFor?: number;
  /** Calls of the last minute that got a `LockUnavailableError`. */
  readonly recentFailures?: number;
  /**
   * The keys that match the request, the most urgent first. `weight` scores the urgency: a lost lock scores highest, and then a lock with a
   * long wait (see `key-ranking.ts`).
   */
  readonly keys: readonly (readonly [key: string, weight: number])[];
  readonly moreKeys: number;
  /**
   * True if the list `keys` may be missing a stuck lock. A process remembers only a limited number of busy keys, and this process has had
   * to forget one that was busy in the last minute. Set only if the request asks for `troubled` keys.
   */
  readonly hasDroppedKeys?: boolean;
  /**
   * The process's long holds, the oldest first. Sent only if the request asks for them, with
   * `SummaryQuestion.oldest`.
   */
  readonly longHolds?: readonly LongHold[];
  readonly moreLongHolds?: number;
  /**
   * The keys of the long holds that didn't fit into `longHolds`, the oldest first. These keys let the
   * receiver count a key only once, even if several processes hold it.
   */
  readonly moreLongKeys?: readonly string[];
  readonly templates: readonly TemplateSummary[];
}

/** A key that is held for over 30 seconds, with its oldest holder. */
export interface LongHold {
  readonly key: string;
  readonly template: string;
  readonly holder: HolderReport;
}

export interface TemplateSummary {
  readonly template: string;
  /** Whether the calls with this key template skip their work when the lock is busy. */
  readonly isJob: boolean;
  /** If these locks belong to a job: the name of the job's method, such as `Reports.send`. */
  readonly label?: string;
  readonly limit: number;
  readonly holding: number;
  readonly waiting: number;
  readonly longestWait: number;
  /** The key for which the call with `longestWait` waits. */
  readonly longestWaitKey?: string;
  /** For how long this process has been the leader (`LockService.lead`). */
  readonly leads?: number;
  /**
   * How much the locks of this key template, such as `stock:<id>`, were used. This field and `runs` are
   * filled only if the request asks for `troubled` keys, as the dashboard's overview does.
   */
  readonly steps: Steps;
  /**
   * Histograms of how long calls waited for the lock (`waits`) and held it (`holds`). Each is a flat list from `Durations.pairs`: bucket,
   * count, bucket, count, and so on.
   */
  readonly waits: readonly number[];
  readonly holds: readonly number[];
  /**
   * A job's runs in the last 15 minutes, the oldest first. If the job ran more than 200 times in that period, or not at all, the list has
   * only the most recent finished run.
   */
  readonly runs: readonly AgedCall[];
  readonly lastSuccess?: AgedCall;
  /** For each run of a job that failed or was interrupted in the last 15 minutes, how many milliseconds ago it ended. */
  readonly failures?: readonly number[];
  /**
   * The runs of this job that other processes took, each in milliseconds ago. This process knows of them because it found the lock busy,
   * and skipped its own run. Sent only if the request sets `withHeld`.
   */
  readonly elsewhere?: readonly number[];
}

/** The activity of fifteen minutes in steps of ten seconds, the oldest first. A list that has only zeros, as most do, is sent empty. */
export interface Steps {
  readonly taken: readonly number[];
  /** How many calls were waiting at the same time in each step, on average. */
  readonly waited: readonly number[];
  readonly turnedAway: readonly number[];
}

/**
 * The period in which a past call held a lock, or waited for it in vain. `from` and `to` say how many milliseconds ago the period started
 * and ended.
 */
export interface AgedCall {
  readonly label: string;
  readonly from: number;
  readonly to: number;
  /** How the run has ended. Only for a job. */
  readonly outcome?: RunEnding;
  /** If a job's run threw: the error's class and code, but never its message. */
  readonly error?: string;
  /**
   * The keys of the other locks that this call held while it waited. Set only if the call waited for this lock and timed out, and not if it
   * gave up at once.
   */
  readonly held?: readonly string[];
}

export interface KeysAnswer extends Answer {
  readonly keys: readonly KeyReport[];
  /**
   * The name of the strategy that the keys belong to. Set only in a notice, because a direct response to a
   * query doesn't need it.
   */
  readonly strategy?: string;
  /**
   * How many keys the process has held for seconds, but has left out of its notices. A process may write only
   * a limited number of notices. Set only in a notice, and only if the store can't list all locks by itself.
   */
  readonly unreportedHolds?: number;
  /**
   * True if the process has left some keys out of its notices, although calls are waiting for those keys. Set
   * only in a notice.
   */
  readonly hasDroppedKeys?: boolean;
}

/**
 * Describes a process's database connection pool that slow locked calls use up: `holders` is the number of
 * those calls, and `calls` the number of other calls that got no connection.
 */
export interface StarvationCounts {
  readonly holders: number;
  readonly calls: number;
}

/** What a process knows of one key. */
export interface KeyReport {
  readonly key: string;
  readonly template?: string;
  readonly holders: readonly HolderReport[];
  /** True if the key is still locked although its call has ended, because of the option `holdAtLeast`. */
  readonly isClosed?: boolean;
  readonly waiting: number;
  /** The process's calls that wait for the key, the longest wait first. */
  readonly waiters: readonly WaiterReport[];
  /** The waiting calls that didn't fit into `waiters`. */
  readonly moreWaiters?: readonly MethodCount[];
  /**
   * The calls that have held the key in the last 15 minutes. For a job, this also has the last run and the last successful run, however
   * old.
   */
  readonly past: readonly AgedCall[];
  /** Whether `past` goes back 15 minutes. */
  readonly isComplete: boolean;
  /**
   * How much the key was used. Present only if calls have waited for the key, or if its key template has no
   * placeholders.
   */
  readonly steps?: Steps;
  readonly turnedAway: readonly AgedCall[];
  /** The remembered calls that didn't fit into `turnedAway`. Set only in a notice. */
  readonly moreTurnedAway?: readonly MethodCount[];
  /** For how many milliseconds all attempts of the process to get the key have found it busy. */
  readonly refusedFor?: number;
  /**
   * The keys of other locks that this key's holders are waiting for, as in a nested locked call. `age` is 0 while the wait goes on. After a
   * timeout, `age` says how many milliseconds ago the wait ended.
   */
  readonly awaited?: readonly (readonly [key: string, age: number])[];
  readonly lost?: AgedCall;
  /**
   * True if this lock was lost only through `forceRelease()`, and false if it was ever lost for another reason. Absent if no call has lost
   * it.
   */
  readonly isForced?: boolean;
  /** Set if the holder of this key is one of the slow calls that use up the connection pool. */
  readonly starves?: StarvationCounts;
  /**
   * Set if the first call that waits for this key is one of the slow calls that use up the connection pool. A
   * call that waits inside the database occupies a connection too.
   */
  readonly waiterStarves?: StarvationCounts;
  /** Whether the key's calls wait for a connection, because slow calls of other keys use up the pool. */
  readonly isStarved?: boolean;
  /**
   * For how many milliseconds such a lock is normally held (see `TemplateStats.normalHold`). Set only in a
   * notice. The process that reads the notice needs the value to tell whether the lock is stuck, and may have
   * no statistics of its own.
   */
  readonly normalHold?: number;
  /**
   * True if this report is from a notice, which is some seconds old and may be outdated. The reading process
   * sets this field.
   */
  readonly isNotice?: boolean;
  readonly siblings: readonly (readonly [key: string, past: readonly AgedCall[]])[];
}

/** Calls of one method that a report only counts. */
export interface MethodCount {
  readonly label: string;
  readonly count: number;
  /** How many milliseconds ago the first of these calls began to wait. */
  readonly age: number;
}

export interface HolderReport extends Pick<LockHolder, 'limit' | 'shared'> {
  readonly label: string;
  readonly method?: string;
  readonly held: number;
  /** Whether the call has lost its lock, and is still running. */
  readonly isLost: boolean;
  readonly trace?: string;
  readonly token?: number;
}

export interface WaiterReport extends Pick<LockHolder, 'limit' | 'shared'> {
  readonly label: string;
  readonly method?: string;
  readonly waited: number;
  readonly trace?: string;
  /** The keys that the waiter holds while it waits. */
  readonly holds: readonly string[];
}

const SAMPLE_CALL: AgedCall = { label: '', from: 0, to: 0 };
const SAMPLE_STEPS: Steps = { taken: [0], waited: [0], turnedAway: [0] };

/** Sample responses for {@link matchesShape}. Each has every field that a response of its kind must have. */
export const SAMPLE_ANSWER: Answer = { host: '', pid: 0, application: '' };
export const SAMPLE_SUMMARY: Summary = {
  ...SAMPLE_ANSWER,
  failures: 0,
  keys: [['', 0]],
  moreKeys: 0,
  templates: [
    {
      ...{ template: '', isJob: false, limit: 0, holding: 0, waiting: 0, longestWait: 0 },
      ...{ steps: SAMPLE_STEPS, waits: [0], holds: [0], runs: [SAMPLE_CALL] },
    },
  ],
};
export const SAMPLE_KEYS_ANSWER: KeysAnswer = {
  ...SAMPLE_ANSWER,
  keys: [
    {
      ...{ key: '', waiting: 0, isComplete: false },
      holders: [{ label: '', held: 0, isLost: false }],
      waiters: [{ label: '', waited: 0, holds: [''] }],
      ...{ past: [SAMPLE_CALL], turnedAway: [SAMPLE_CALL], siblings: [['', [SAMPLE_CALL]]] },
    },
  ],
};

export const SAMPLE_METHOD_COUNT: MethodCount = { label: '', count: 0, age: 0 };

export const SAMPLE_LONG_HOLD: LongHold = {
  key: '',
  template: '',
  holder: { label: '', held: 0, isLost: false },
};

/** Parses JSON, and returns undefined for invalid text. Any client of the store can send a response, so the text can't be trusted. */
export function tryParseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/**
 * Whether a response has all fields of the example, with the same types. A process with another version of the library may send other
 * fields.
 */
export function matchesShape<Example>(answer: unknown, example: Example): answer is Example {
  if (typeof answer !== typeof example || Array.isArray(answer) !== Array.isArray(example)) return false;
  if (typeof example !== 'object' || example === null) return true;
  if (Array.isArray(answer) && answer.length === 0) return true;
  // In an array, only the first item is compared with the example, because the same code wrote all items.
  return Object.entries(example).every(([name, part]) =>
    matchesShape((answer as Readonly<Record<string, unknown>> | null)?.[name], part),
  );
}
