import {
  waitingBehind,
  type ListedLock,
  type ListedProcess,
  type LockTrouble,
} from '../../../contracts/lock-list.js';
import type { LockHolder } from '../../../contracts/lock-strategy.js';
import type { Coverage, HoldTime, JobRow, JobTrouble, LockRow, Overview } from './dashboard.types.js';

/* Formats durations, times and headlines about locks. The dashboard and the CLI both use this file, so that they say the same thing. */

const SECOND = 1_000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;
/** The maximum number of keys that one headline names. Further keys are only counted. */
const MAX_NAMED_KEYS = 3;

/** A length of time with at most two units: "240 ms", "4.2 s", "6 min 12 s", "3 d 4 h". */
export function duration(milliseconds: number): string {
  if (milliseconds < 999.5) return `${Math.round(milliseconds)} ms`;
  if (milliseconds < 9.95 * SECOND) return `${Number((milliseconds / SECOND).toFixed(1))} s`;
  const seconds = Math.round(milliseconds / SECOND) * SECOND;
  if (seconds < MINUTE) return `${seconds / SECOND} s`;
  if (seconds < HOUR) return twoUnits(seconds, [MINUTE, 'min'], [SECOND, 's']);
  if (seconds < DAY) return twoUnits(seconds, [HOUR, 'h'], [MINUTE, 'min']);
  return twoUnits(seconds, [DAY, 'd'], [HOUR, 'h']);
}

type Unit = readonly [length: number, name: string];

function twoUnits(time: number, [large, largeName]: Unit, [small, smallName]: Unit): string {
  const rest = Math.floor((time % large) / small);
  return `${Math.floor(time / large)} ${largeName}${rest === 0 ? '' : ` ${rest} ${smallName}`}`;
}

/** How long ago something was, by its largest unit: "7 s ago", "4 min ago". */
export function ago(milliseconds: number): string {
  if (milliseconds < MINUTE) return `${Math.floor(milliseconds / SECOND)} s ago`;
  if (milliseconds < HOUR) return `${Math.floor(milliseconds / MINUTE)} min ago`;
  return `${duration(Math.floor(milliseconds / MINUTE) * MINUTE)} ago`;
}

/** The local time of day: "03:14:07". */
export function clock(time: number): string {
  const date = new Date(time);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(twoDigits).join(':');
}

/** A time that the user will look up in a log, which may have another time zone: "03:14:07 GMT+9". An earlier day also gets its date. */
export function logTime(age: number, now: number): string {
  const date = new Date(now - age);
  const isToday = date.toDateString() === new Date(now).toDateString();
  const time = date.toLocaleTimeString('en', { hourCycle: 'h23', timeZoneName: 'short' });
  return isToday ? time : `${date.toLocaleDateString('en', { day: 'numeric', month: 'short' })}, ${time}`;
}

/** When a job last ended: "4 min ago" within the last hour, and otherwise "at 02:00". An earlier day also gets its date. */
export function lastTime(age: number, now: number): string {
  if (age < HOUR) return ago(age);
  return timeOfDay(-age, now);
}

/** Formats when a job's next run is due: "in 4 min", "at 02:00". It is "now" until it is a minute late. */
export function nextTime(dueIn: number, now: number): string {
  if (dueIn <= -MINUTE) return ago(-dueIn);
  if (dueIn <= 0) return 'now';
  if (dueIn < MINUTE) return `in ${Math.ceil(dueIn / SECOND)} s`;
  if (dueIn < HOUR) return `in ${Math.floor(dueIn / MINUTE)} min`;
  return timeOfDay(dueIn, now);
}

function timeOfDay(fromNow: number, now: number): string {
  // Add five seconds, because the browser's clock may be a little behind the server's, and 02:00 must not be shown as 01:59.
  const date = new Date(now + fromNow + 5 * SECOND);
  const time = `at ${twoDigits(date.getHours())}:${twoDigits(date.getMinutes())}`;
  if (date.toDateString() === new Date(now).toDateString()) return time;
  return `${date.toLocaleDateString('en', { day: 'numeric', month: 'short' })} ${time}`;
}

function twoDigits(value: number): string {
  return String(value).padStart(2, '0');
}

/** How often a lock is taken: "64/s", "12/min", or nothing when that is rarer than once a minute. */
export function rate(perSecond: number): string {
  if (perSecond >= 1) return `${Math.round(perSecond)}/s`;
  const perMinute = Math.round(perSecond * 60);
  return perMinute === 0 ? '' : `${perMinute}/min`;
}

export function count(amount: number, one: string, several = `${one}s`): string {
  return `${amount.toLocaleString('en')} ${amount === 1 ? one : several}`;
}

/** Joins sentences with spaces, and skips the missing ones. Undefined if none is left. */
export function sentences(all: readonly (string | undefined)[]): string | undefined {
  return all.filter(Boolean).join(' ') || undefined;
}

/** The headline in place of "Nothing is stuck." if a stuck lock may have been missed. */
export const UNCHECKED_HEADLINE = 'Not all locks were checked.';

/**
 * The first line of the dashboard or of the CLI's output. `answer` says whether something is wrong, such as "stock:42 is stuck." `rest`
 * follows it with the consequences, such as how many calls wait.
 */
export interface Headline {
  readonly mood: 'stuck' | 'waiting' | 'calm';
  readonly answer: string;
  readonly rest: string;
}

type Lock = Omit<ListedLock, 'waiters'> & Partial<Pick<LockRow, 'turnedAway'>>;

const STATES: Readonly<Record<LockTrouble, string>> = {
  stuck: 'is stuck',
  'stuck behind': 'is stuck behind',
  crowded: 'is crowded',
  lost: 'was lost',
};

/** Whether a lock's only trouble is that it was released by force. */
export function wasReleased({ trouble, isReleased }: Pick<Lock, 'trouble' | 'isReleased'>): boolean {
  return trouble === 'lost' && isReleased === true;
}

/** The headline for one lock, such as "catalog is stuck behind import:northwind". */
export function lockHeadlineOf(lock: Lock): Headline {
  const { key, trouble, behind = '', holders } = lock;
  if (wasReleased(lock)) return { mood: 'waiting', answer: `${key} was released`, rest: '' };
  const calm = holders.length === 0 ? 'is free' : 'is held';
  return {
    mood: trouble === undefined ? 'calm' : trouble === 'crowded' ? 'waiting' : 'stuck',
    answer: `${key} ${trouble === undefined ? calm : STATES[trouble]} ${behind}`.trimEnd(),
    rest: '',
  };
}

/**
 * The headline for a list of locks that is sorted by severity. It describes the first lock, and the calls that wait because of it.
 * Undefined if that lock has no trouble.
 */
export function troubleHeadlineOf(locks: readonly Lock[]): Headline | undefined {
  const [worst] = locks;
  if (worst?.trouble === undefined) return undefined;
  const { mood, answer } = lockHeadlineOf(worst);
  const calls = waitingBehind(worst, locks);
  // A stuck lock can do two kinds of harm: calls wait for it, and it may use up the database connection pool. The headline names only one.
  // This picks the waiting calls if there are any, and no call has yet gone without a connection.
  const hasOwnVictims = worst.trouble === 'stuck' && calls > 0 && worst.starves?.calls === 0;
  const starvation =
    worst.trouble === 'stuck behind' || hasOwnVictims ? undefined : starvationText(worst, locks);
  if (starvation !== undefined) return { mood, ...starvation };
  const { turnedAway = 0, isUndercounted = false } = worst;
  const isRefusing = calls === 0 && turnedAway > 0;
  const waiting = isRefusing
    ? `${count(turnedAway, 'call was', 'calls were')} turned away`
    : waitingText(calls, isUndercounted);
  if (worst.trouble === 'crowded' && worst.holders.length === 0 && worst.rate === 0 && calls > 0) {
    const rest = 'No holder was found, so they may be waiting for a connection or for another lock.';
    return { mood, answer: `${waiting} for ${worst.key}.`, rest };
  }
  const behind = isRefusing ? `${waiting}.` : `${waiting} behind it.`;
  const rest = {
    stuck: behind,
    'stuck behind': behind,
    crowded:
      worst.rate > 0 && !isRefusing
        ? `${waiting}, but the queue is moving.`
        : `${waiting}${holdText(worst)}.`,
    lost: lossText(worst),
  };
  return { mood, answer: `${answer}.`, rest: rest[worst.trouble] };
}

/**
 * The headline that says that slow locked calls use up a server's database connection pool. Undefined if this lock is not one of the
 * causes.
 */
export function starvationText(
  lock: Lock,
  locks: readonly Lock[] = [lock],
): Omit<Headline, 'mood'> | undefined {
  const { key, starves } = lock;
  const [holder] = lock.holders;
  if (starves === undefined || holder === undefined) return undefined;
  const { holders, calls, waitingOn } = starves;
  const answer = `${count(holders, 'slow call keeps', 'slow calls keep')} the connections${onHost(waitingOn ?? holder.process)}.`;
  const victims =
    calls === 0
      ? 'The next call there gets none until one is free.'
      : `${count(calls, 'other call')} got none.`;
  if (waitingOn === undefined)
    return {
      answer,
      rest: `${victims} ${callerOf(holder)} has held ${key} for ${duration(holder.held ?? 0)}.`,
    };
  const keys = locks
    .filter((each) => each.starves?.waitingOn && serverOf(each.starves.waitingOn) === serverOf(waitingOn))
    .map((each) => each.key)
    .sort();
  const who = keys.length === holders && holders > 1 ? 'They wait' : count(keys.length, 'waits', 'wait');
  const more = keys.length > MAX_NAMED_KEYS ? ` and ${keys.length - MAX_NAMED_KEYS} more` : '';
  return { answer, rest: `${who} for ${keys.slice(0, MAX_NAMED_KEYS).join(', ')}${more}. ${victims}` };
}

/** Says what has become of the call that lost a lock. Empty if no call has lost the lock. */
export function lossText({ lostBy }: Pick<Lock, 'lostBy'>): string {
  if (lostBy === undefined) return '';
  return lostBy.isRunning
    ? `${callText(lostBy)} still runs without it.`
    : `${callText(lostBy)} has ended since, and may have run at the same time as the next holder.`;
}

/** Says that the call which had a free lock last may not have ended. */
export function formerHolderText(call: NonNullable<LockRow['formerHolder']>): string {
  return `${callText(call)} had it, and may still be running`;
}

const HOLD_TIME_WORDS: Readonly<
  Record<HoldTime['kind'], { readonly note: string; readonly sentence: string }>
> = {
  usual: { note: 'usually', sentence: 'It usually takes' },
  last: { note: 'last took', sentence: 'It last took' },
  'similar keys': { note: 'similar keys', sentence: 'Similar keys usually take' },
};

/** For how long a lock was held before, as a note such as "usually 21 s", or as the start of a sentence. Empty if that is unknown. */
export function holdTimeText(holdTime: HoldTime | undefined, form: 'note' | 'sentence' = 'note'): string {
  return holdTime === undefined ? '' : `${HOLD_TIME_WORDS[holdTime.kind][form]} ${duration(holdTime.time)}`;
}

function holdText({ holders: [holder] }: Lock): string {
  return holder?.held === undefined ? '' : `, and its holder has had it for ${duration(holder.held)}`;
}

function waitingText(calls: number, isUndercounted = false): string {
  if (calls === 0) return 'No call waits';
  return `${isUndercounted ? 'At least ' : ''}${count(calls, 'call waits', 'calls wait')}`;
}

type Locks = Pick<
  Overview,
  | 'troubled'
  | 'held'
  | 'templates'
  | 'jobs'
  | 'found'
  | 'longestWait'
  | 'longestWaitKey'
  | 'isPartial'
  | 'coverage'
  | 'outage'
  | 'recentFailures'
>;

const JOB_STATES: Readonly<Record<JobTrouble, string>> = {
  failed: 'failed',
  interrupted: 'was interrupted',
  overdue: 'is overdue',
};

/** The headline for one job, such as "settle failed". Undefined if the job has no trouble. */
export function jobHeadlineOf({ template, trouble }: JobRow): Headline | undefined {
  return trouble && { mood: 'stuck', answer: `${template} ${JOB_STATES[trouble]}`, rest: '' };
}

/** The headline for the first job that is in trouble, with its last success or the number of other troubled jobs. */
function jobsHeadlineOf(jobs: readonly JobRow[]): Headline | undefined {
  const [first, ...others] = jobs.filter(({ trouble }) => trouble !== undefined);
  const state = first && jobHeadlineOf(first);
  if (state === undefined) return undefined;
  const success = first?.lastSuccess === undefined ? '' : `It last succeeded ${ago(first.lastSuccess.to)}.`;
  const rest =
    others.length === 0 ? success : `${count(others.length, 'more job is', 'more jobs are')} in trouble.`;
  return { ...state, answer: `${state.answer}.`, rest };
}

/** Whether a lock is stuck or lost, which is worse than crowded. */
export function isUrgent({ trouble }: Pick<Lock, 'trouble'>): boolean {
  return trouble !== undefined && trouble !== 'crowded';
}

/**
 * Whether the lock's current holder is to blame for its trouble. False for a lost lock, because an earlier call has lost it, and not the
 * current holder.
 */
export function isHolderStuck({ trouble }: Pick<Lock, 'trouble'>): boolean {
  return trouble === 'stuck' || trouble === 'stuck behind';
}

/** The headline for calls that fail because the store is unavailable, and not because of a particular lock. */
function outageHeadlineOf({ outage, recentFailures = 0 }: Locks): Headline | undefined {
  const calls = `${count(recentFailures, 'call')} failed with LOCK_UNAVAILABLE in the last minute.`;
  if (outage !== undefined)
    return { mood: 'stuck', answer: `${outage} does not answer.`, rest: recentFailures === 0 ? '' : calls };
  return recentFailures === 0 ? undefined : { mood: 'stuck', answer: calls, rest: 'Their errors say why.' };
}

/** The overview's headline. It names the worst lock, outage or job, or says that nothing is wrong. */
export function headlineOf(overview: Locks): Headline {
  const { troubled } = overview;
  const pool = troubled[0]?.starves;
  // Whether the headline should be about a lock, and not about a store outage or a failed job. That is so if a lock is stuck or lost, or if
  // other calls get no database connection because of it. Otherwise a monthly job, which stays failed for weeks, would hide such a lock.
  const isCause = troubled.some((lock) => isUrgent(lock) && !wasReleased(lock)) || (pool?.calls ?? 0) > 0;
  // A full pool comes before a job even if no call has needed a connection yet.
  const job = pool === undefined ? jobsHeadlineOf(overview.jobs) : undefined;
  const other = isCause ? undefined : (outageHeadlineOf(overview) ?? job);
  return other ?? troubleHeadlineOf(troubled) ?? allClearOf(overview);
}

/** The headline if no trouble was found. It says "Nothing is stuck." only if this server was able to check all locks. */
function allClearOf(overview: Locks): Headline {
  if (overview.isPartial === true)
    return { mood: 'waiting', answer: UNCHECKED_HEADLINE, rest: 'No stuck lock was found.' };
  if (overview.coverage === 'this server')
    return {
      mood: 'waiting',
      answer: 'Other servers were not checked.',
      rest: 'This server sees no stuck lock.',
    };
  return { mood: 'calm', answer: 'Nothing is stuck.', rest: waitsText(overview) };
}

function waitsText(overview: Locks): string {
  const { held = [], longestWait, longestWaitKey, coverage } = overview;
  if (isUnused(overview))
    return coverage === undefined
      ? 'The connected servers have not used a lock yet.'
      : 'This server has not used a lock yet.';
  const key = longestWaitKey === undefined ? '' : `, for ${longestWaitKey}`;
  if (longestWait >= 50) return `The longest wait${scopeText(coverage)} is ${duration(longestWait)}${key}.`;
  // `longestWait` misses calls on servers that can't be queried. So before saying "No call waits", also check whether any held lock lists
  // waiting calls.
  const calls = held.reduce((sum, { waiting }) => sum + waiting, 0);
  if (calls === 0) return `No call waits${scopeText(coverage)}.`;
  return `${waitingText(calls, coverage !== undefined)}.`;
}

/**
 * Returns " on this server", to qualify a sentence such as "No call waits", if this server can't see all waiting calls of other servers.
 * Otherwise returns an empty string.
 */
export function scopeText(coverage: Coverage | undefined): string {
  return coverage === undefined ? '' : ' on this server';
}

/** Whether the overview has no locks or jobs to show. */
export function isUnused({ troubled, held = [], templates, jobs, found }: Locks): boolean {
  return found === undefined && troubled.length + held.length + templates.length + jobs.length === 0;
}

/** The method of a holder or waiter. Only the call's own process knows the method, so without its report this names the process id. */
export function callerOf({ label, method = label, process }: Caller): string {
  if (method !== undefined) return method;
  return process === undefined || hasAnswered(process) ? 'unknown method' : `process ${process.pid}`;
}

/** A call and its server: "Orders.ship on web-1". */
export function callText(call: Caller & { readonly process: ListedProcess }): string {
  return `${callerOf(call)}${onHost(call.process)}`;
}

function hasAnswered({ answers, isAsked }: ListedProcess): boolean {
  return answers && isAsked !== false;
}

interface Caller {
  readonly label?: string;
  readonly method?: string;
  readonly process?: ListedProcess;
}

/** Describes how many calls may hold the lock at once, such as "3 calls" for `limit: 3`. Empty for an exclusive lock. */
export function limitText({ limit, shared = false }: Pick<LockHolder, 'limit' | 'shared'>): string {
  if (shared) return 'any number of shared calls';
  return limit === undefined ? '' : `${limit} calls`;
}

/** " on worker-2", or nothing where there is only this server. */
export function onHost({ host, name = host }: ListedProcess): string {
  return name === '' ? '' : ` on ${name}`;
}

/** The name of a process. If only the store knows the process, its host may run others too, so the name includes the process id. */
export function serverOf(process: ListedProcess): string {
  return process.name ?? (hasAnswered(process) ? process.host : withPid(process));
}

export function withPid({ host, pid }: { readonly host: string; readonly pid: number | string }): string {
  return `${host} (${pid})`;
}
