import type { RunEnding } from '../../../core/diagnostics/call-history.js';
import type { LockHolder } from '../../../contracts/lock-strategy.js';

/*
 * The JSON messages with which one process queries the others about their locks. It first asks which keys matter (`SummaryQuestion`), and
 * then asks for the details of those keys (`KeysQuestion`). All times are ages: milliseconds before the response, by the clock of the
 * responding process.
 *
 * Processes with different versions of the library query each other, and a notice stores a `KeysAnswer`. So a new field must be optional,
 * and an existing field must keep its meaning.
 */

export type Question = SummaryQuestion | KeysQuestion;

export interface SummaryQuestion {
  readonly about: 'summary';
  /** Which keys to report: those in trouble, all that calls hold or wait for (`in use`), or also those that were held recently (`used`). */
  readonly which: 'troubled' | 'in use' | 'used';
  /** Part of a key, method, server or trace id. Ignored if `which` is `troubled`. */
  readonly search?: string;
  readonly limit: number;
  /** For `troubled`: whether to report long holds too. That is needed if only the store knows whether other processes wait for them. */
  readonly withHeld?: boolean;
  /**
   * For `troubled`: true if the asking process learns of every long hold anyway. A call that found a key busy then needn't draw attention
   * to the key.
   */
  readonly knowsHolders?: boolean;
  /** How many of its oldest long holds the process should report, whether or not calls wait for them. */
  readonly oldest?: number;
}

export interface KeysQuestion {
  readonly about: 'keys';
  readonly keys: readonly string[];
  /** Whether to report other keys of the same templates, too. */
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
  /** How far the process's history goes back. */
  readonly age?: number;
  /** How many calls have failed since the store last responded. `failingFor` is the age of the first of those failures. */
  readonly failures: number;
  readonly failingFor?: number;
  /** Calls of the last minute that got a `LockUnavailableError`. */
  readonly recentFailures?: number;
  /** The keys with their weights (see `key-ranking.ts`), the worst first. */
  readonly keys: readonly (readonly [key: string, weight: number])[];
  readonly moreKeys: number;
  /** Whether, in the last minute, the process's history had no room for a key that a call found busy. Only for `troubled`. */
  readonly hasDroppedKeys?: boolean;
  /** Only if the question has `oldest`. */
  readonly longHolds?: readonly LongHold[];
  readonly moreLongHolds?: number;
  /** The oldest of the keys that `moreLongHolds` counts. Other processes may report the same keys, and each must be counted once. */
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
  /** Whether the template's calls skip their work when the lock is busy. */
  readonly isJob: boolean;
  /** The method of a job. */
  readonly label?: string;
  readonly limit: number;
  readonly holding: number;
  readonly waiting: number;
  readonly longestWait: number;
  /** For how long this process has been the leader (`LockService.lead`). */
  readonly leads?: number;
  /** This and `runs` are empty unless the question is about `troubled` keys. */
  readonly steps: Steps;
  /** The waiting times, and in `holds` the holding times, in the format of `Durations.pairs`. */
  readonly waits: readonly number[];
  readonly holds: readonly number[];
  /**
   * A job's runs in the last 15 minutes, the oldest first. If there was none, or there were more than 200, only the last ended run is sent.
   */
  readonly runs: readonly AgedCall[];
  readonly lastSuccess?: AgedCall;
  /** When runs of the last 15 minutes failed or were interrupted. */
  readonly failures?: readonly number[];
  /** When a job was skipped because another process had it. Only with `withHeld`. */
  readonly elsewhere?: readonly number[];
}

/** The activity of fifteen minutes in steps of ten seconds, the oldest first. A list that has only zeros, as most do, is sent empty. */
export interface Steps {
  readonly taken: readonly number[];
  /** How many calls were waiting at the same time in each step, on average. */
  readonly waited: readonly number[];
  readonly turnedAway: readonly number[];
}

/** A past hold, or the wait of a call that didn't get the lock. `from` and `to` are the ages of its start and its end. */
export interface AgedCall {
  readonly label: string;
  readonly from: number;
  readonly to: number;
  /** How the run has ended. Only for a job. */
  readonly outcome?: RunEnding;
  /** If a job's run threw: the error's class and code, but never its message. */
  readonly error?: string;
  /** If the call's wait has timed out: the locks that the call held meanwhile. Absent for a call that doesn't wait. */
  readonly held?: readonly string[];
}

export interface KeysAnswer extends Answer {
  readonly keys: readonly KeyReport[];
  /** Only in a notice: the name of the strategy. */
  readonly strategy?: string;
  /** Only in a notice: how many more keys the process has held for seconds than it reports. Absent if the store lists all locks anyway. */
  readonly unreportedHolds?: number;
  /** Only in a notice: whether the process's calls wait for more keys than the process can post notices for. */
  readonly hasDroppedKeys?: boolean;
}

/** See `ListedLock.starves`. */
export interface StarvationCounts {
  readonly holders: number;
  readonly calls: number;
}

/** What a process knows of one key. */
export interface KeyReport {
  readonly key: string;
  readonly template?: string;
  readonly holders: readonly HolderReport[];
  /** Whether `holdAtLeast` of a call that has ended still keeps others out. */
  readonly isClosed?: boolean;
  readonly waiting: number;
  /** The longest wait first. */
  readonly waiters: readonly WaiterReport[];
  /** The holds of the last 15 minutes. A job adds its last run and its last success, however old. */
  readonly past: readonly AgedCall[];
  /** Whether `past` goes back 15 minutes. */
  readonly isComplete: boolean;
  /** Present if calls have waited for the key, or if the key's template has no placeholders. */
  readonly steps?: Steps;
  readonly turnedAway: readonly AgedCall[];
  /** For how long every call of the process has found the key busy. */
  readonly refusedFor?: number;
  /** Other keys that this key's holders wait for. The age is 0 for a current wait, and otherwise says when the wait timed out. */
  readonly awaited?: readonly (readonly [key: string, age: number])[];
  readonly lost?: AgedCall;
  /** Whether every loss of the key was a forced release. */
  readonly isForced?: boolean;
  /** Set if the key's holder is one of the slow calls that use up the process's connection pool. */
  readonly starves?: StarvationCounts;
  /** Set if the key's first waiter is one of the slow calls that use up the process's connection pool. */
  readonly waiterStarves?: StarvationCounts;
  /** Whether the key's calls wait for a connection, because slow calls of other keys use up the pool. */
  readonly isStarved?: boolean;
  /** Only in a notice, whose reader may not know the template: see `TemplateStats.normalHold`. */
  readonly normalHold?: number;
  /** Set by the process that reads a notice, to mark that the report is some seconds old. */
  readonly isNotice?: boolean;
  readonly siblings: readonly (readonly [key: string, past: readonly AgedCall[]])[];
}

export interface HolderReport extends Pick<LockHolder, 'limit' | 'shared'> {
  readonly label: string;
  readonly method?: string;
  readonly held: number;
  /** Whether the call has lost its lock, and is still running. */
  readonly isLost: boolean;
  readonly trace?: string;
  readonly token?: number;
  /** One key that the holder is waiting for. This is sent for older versions of the library, which don't read `KeyReport.awaited`. */
  readonly waitsFor?: string;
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
  // Of a list, only the first item is checked, because the same code wrote all items.
  return Object.entries(example).every(([name, part]) =>
    matchesShape((answer as Readonly<Record<string, unknown>> | null)?.[name], part),
  );
}
