import type { RunEnding } from '../../../core/diagnostics/call-history.js';
import type { LockHolder } from '../../../contracts/lock-strategy.js';

/*
 * Questions and answers between processes, as JSON. The first question is which keys matter, the second is about those. All
 * times are ages: milliseconds before the answer, by the clock of the process that gives it.
 *
 * Processes of different versions answer each other, and notices store a `KeysAnswer`. So a new field is optional, and an old one keeps its meaning.
 */

export type Question = SummaryQuestion | KeysQuestion;

export interface SummaryQuestion {
  readonly about: 'summary';
  /** Which keys matter: those in trouble, all that calls hold or wait for, or also those that were held lately. */
  readonly which: 'troubled' | 'in use' | 'used';
  /** Part of a key, method, server or trace id. Not for `troubled`. */
  readonly search?: string;
  readonly limit: number;
  /** `troubled`: whether long holds matter, too, because only the store knows whether other processes wait for them. */
  readonly withHeld?: boolean;
  /** `troubled`: whether the survey knows every long hold anyway, so that a refusal needn't point to one. */
  readonly knowsHolders?: boolean;
  /** How many of its oldest long holds a process reports, whether or not calls wait for them. */
  readonly oldest?: number;
}

export interface KeysQuestion {
  readonly about: 'keys';
  readonly keys: readonly string[];
  /** Whether to report other keys of their templates, too. */
  readonly siblings: boolean;
  /** Whether to report only what shows trouble, because there are many keys. */
  readonly isBrief?: boolean;
}

/** What every answer has. */
export interface Answer {
  readonly host: string;
  readonly pid: number;
  /** The same for all strategies of an application, which answer one by one. */
  readonly application: string;
}

export interface Summary extends Answer {
  /** How far its history goes back. */
  readonly age?: number;
  /** Calls that failed since the store was last seen to answer, and the age of the first such failure. */
  readonly failures: number;
  readonly failingFor?: number;
  /** Calls of the last minute that got a `LockUnavailableError`. */
  readonly recentFailures?: number;
  /** Keys and how much they matter, the worst first. */
  readonly keys: readonly (readonly [key: string, weight: number])[];
  readonly moreKeys: number;
  /** Whether it has had no room for some keys with a refused call in the last minute. Only for `troubled`. */
  readonly hasDroppedKeys?: boolean;
  /** Only if the question has `oldest`. */
  readonly longHolds?: readonly LongHold[];
  readonly moreLongHolds?: number;
  /** The oldest keys of `moreLongHolds`, because other processes may report them, too. */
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
  /** Whether its calls skip their work when the lock is busy. */
  readonly isJob: boolean;
  /** The method of a job. */
  readonly label?: string;
  readonly limit: number;
  readonly holding: number;
  readonly waiting: number;
  readonly longestWait: number;
  /** For how long this process has led (`LockService.lead`). */
  readonly leads?: number;
  /** Empty unless the question is about `troubled` keys. So are `runs`. */
  readonly steps: Steps;
  /** Durations as `Durations.pairs` has them. */
  readonly waits: readonly number[];
  readonly holds: readonly number[];
  /** The runs of a job in the last 15 minutes, the oldest first. Only the last that ended if there was none, or more than 200. */
  readonly runs: readonly AgedCall[];
  readonly lastSuccess?: AgedCall;
  /** When runs of the last 15 minutes failed or were interrupted. */
  readonly failures?: readonly number[];
  /** When a job was skipped because another process had it. Only with `withHeld`. */
  readonly elsewhere?: readonly number[];
}

/** Fifteen minutes in steps of ten seconds, the oldest first. Lists of zeros are empty, because most are. */
export interface Steps {
  readonly taken: readonly number[];
  /** Calls that waited at one time, on average. */
  readonly waited: readonly number[];
  readonly turnedAway: readonly number[];
}

/** A hold, or a wait of a call that was turned away. */
export interface AgedCall {
  readonly label: string;
  readonly from: number;
  readonly to: number;
  /** Of the run of a job. */
  readonly outcome?: RunEnding;
  /** Of a run that threw: the class and code, never the message. */
  readonly error?: string;
  /** Of a call that was turned away: the locks that it held while it waited. Absent for a non-waiting call. */
  readonly held?: readonly string[];
}

export interface KeysAnswer extends Answer {
  readonly keys: readonly KeyReport[];
  /** Only in a notice: the name of the strategy. */
  readonly strategy?: string;
  /** Only in a notice: how many more keys the process has held for seconds. Absent if the store lists them. */
  readonly unreportedHolds?: number;
  /** Only in a notice: whether calls of the process want more keys than it has room for. */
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
  /** Present when calls waited for it, or when it has no parameters. */
  readonly steps?: Steps;
  readonly turnedAway: readonly AgedCall[];
  /** For how long all calls of the process have been refused. */
  readonly refusedFor?: number;
  /** Other locks that its holders wait for, at age 0, or that they lately waited for in vain. */
  readonly awaited?: readonly (readonly [key: string, age: number])[];
  readonly lost?: AgedCall;
  /** Whether all its losses were forced releases. */
  readonly isForced?: boolean;
  /** Set if its holder is one of the slow calls that keep the connections of the process. */
  readonly starves?: StarvationCounts;
  /** The same for its first waiter. */
  readonly waiterStarves?: StarvationCounts;
  /** Whether its calls wait for a connection that slow calls of other keys keep. */
  readonly isStarved?: boolean;
  /** Only in a notice, whose reader may not know the template: see `Template.normalHold`. */
  readonly normalHold?: number;
  /** Set by the reader of a notice, which is some seconds old. */
  readonly isNotice?: boolean;
  readonly siblings: readonly (readonly [key: string, past: readonly AgedCall[]])[];
}

export interface HolderReport extends Pick<LockHolder, 'limit' | 'shared'> {
  readonly label: string;
  readonly method?: string;
  readonly held: number;
  /** Whether it goes on without its lock. */
  readonly isLost: boolean;
  readonly trace?: string;
  readonly token?: number;
  /** One lock that it waits for at the same time, for versions that don't know `awaited`. */
  readonly waitsFor?: string;
}

export interface WaiterReport extends Pick<LockHolder, 'limit' | 'shared'> {
  readonly label: string;
  readonly method?: string;
  readonly waited: number;
  readonly trace?: string;
  /** Locks that it holds at the same time. */
  readonly holds: readonly string[];
}

const CALL: AgedCall = { label: '', from: 0, to: 0 };
const STEPS: Steps = { taken: [0], waited: [0], turnedAway: [0] };

/** Examples of answers, with every field that an answer must have. */
export const ANSWER: Answer = { host: '', pid: 0, application: '' };
export const SUMMARY: Summary = {
  ...ANSWER,
  failures: 0,
  keys: [['', 0]],
  moreKeys: 0,
  templates: [
    {
      ...{ template: '', isJob: false, limit: 0, holding: 0, waiting: 0, longestWait: 0 },
      ...{ steps: STEPS, waits: [0], holds: [0], runs: [CALL] },
    },
  ],
};
export const KEYS_ANSWER: KeysAnswer = {
  ...ANSWER,
  keys: [
    {
      ...{ key: '', waiting: 0, isComplete: false },
      holders: [{ label: '', held: 0, isLost: false }],
      waiters: [{ label: '', waited: 0, holds: [''] }],
      ...{ past: [CALL], turnedAway: [CALL], siblings: [['', [CALL]]] },
    },
  ],
};

export const LONG_HOLD: LongHold = { key: '', template: '', holder: { label: '', held: 0, isLost: false } };

/** Undefined unless it is JSON: any client of the store can send an answer. */
export function parse(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/** Whether an answer has the fields of its example. A process with another version of the library may send others. */
export function isLike<Example>(answer: unknown, example: Example): answer is Example {
  if (typeof answer !== typeof example || Array.isArray(answer) !== Array.isArray(example)) return false;
  if (typeof example !== 'object' || example === null) return true;
  if (Array.isArray(answer) && answer.length === 0) return true;
  // The first item stands for all of a list, because the same code wrote them.
  return Object.entries(example).every(([name, part]) =>
    isLike((answer as Readonly<Record<string, unknown>> | null)?.[name], part),
  );
}
