/**
 * The ticks of a job of the package `cron` 2.3 to 4. It decides by values only, and reads no clock itself.
 *
 * Around a change of the clocks, not every instant at which `cron` fires is a tick:
 *
 * - **An unnamed time** is none. Since version 4, `0 2 * * *` also fires at the second 01:00 of New York's autumn night.
 * - **A skipped time** keeps its tick. `cron` fires it at the change, or as much later as the clocks were set forward.
 * - **A repeated time** is one tick, the first. A server that starts between the two would fire the second. Exception: a job that
 *   runs at least hourly goes on through the repeated hour.
 *
 * A **wall time** is what the clocks of the job's zone show, as the milliseconds of the UTC instant that shows the same.
 */
import type { Due, Tick } from '../../../core/features/jobs/tick.js';
import type { Timetable } from './timetable.js';

/** A job of the package `cron`. */
export interface CronJob {
  readonly cronTime: {
    /** True for a job that runs once, at the date in `source`. */
    readonly realDate?: boolean;
    readonly source: unknown;
    /** Reads the expression in the zone of `start`. */
    getNextDateFrom(start: DateTime): DateTime;
  };
  /** Whether its timer is set. Before version 4 it is called `running`. */
  readonly isActive?: boolean;
  readonly running?: boolean;
  stop(): unknown;
  /** When its timer fired last. */
  lastDate(): Date | null | undefined;
  nextDate(): DateTime;
}

/** Of the package `luxon`. It knows the job's time zone. */
interface DateTime {
  /** Minutes by which its zone is ahead of UTC. */
  readonly offset: number;
  readonly zoneName: string | null;
  toMillis(): number;
  toUTC(): DateTime;
  plus(milliseconds: number): DateTime;
}

/** An expression in its time zone. All values are milliseconds. */
interface Schedule {
  /** The instant at which `cron` fires next. */
  firingAfter(instant: number): number;
  /** The next wall time that the expression names. */
  namedAfter(wallTime: number): number;
  offsetAt(instant: number): number;
}

const SECOND = 1_000;
const MINUTE = 60_000;
const HOUR = 3_600_000;
const DAY = 24 * HOUR;
const YEAR = 366 * DAY;

/** Number of ticks among which the two closest are sought. */
const SAMPLED_TICKS = 64;

/** How far from a change of the clocks `cron` can fire at a wrong time. The largest change is two hours. */
const MAX_CHANGE_REACH_MS = 3 * HOUR;

/** The tick for which a job has fired at a time. Undefined if that firing is no tick. */
export function tickOf(job: CronJob, firedAt: number): Tick | undefined {
  const { realDate, source } = job.cronTime;
  if (realDate === true) return { at: Number(source), until: Number(source) };
  const schedule = scheduleOf(job);
  const firing = lastFiring(schedule, firedAt);
  return isTick(schedule, firing.at) ? firing : undefined;
}

/**
 * The ticks of the time that a job has now.
 *
 * @throws {Error} the expression names no time, such as 30 February.
 */
export function cronTimetable(job: CronJob): Timetable {
  const { realDate, source } = job.cronTime;
  if (realDate === true) return dateTimetable(Number(source));
  const schedule = scheduleOf(job);
  let known: { readonly after: number; readonly next: Due } | undefined;
  return {
    text: `${String(source)} (${job.nextDate().zoneName})`,
    nextAfter: (time) => {
      if (known === undefined || time < known.after || time >= known.next.at)
        known = { after: time, next: nextTick(schedule, time) };
      return known.next;
    },
    latest: (first, time) => latestTick(schedule, first, time),
    shortestSpan: () => shortestSpan(schedule, job.nextDate().toMillis()),
  };
}

function dateTimetable(at: number): Timetable {
  const due = { at, tick: { at, until: at } };
  return {
    text: `once at ${new Date(at).toISOString()}`,
    nextAfter: (time) => (time < at ? due : null),
    latest: () => due,
    shortestSpan: () => 0,
  };
}

function nextTick(schedule: Schedule, time: number): Due {
  let at = schedule.firingAfter(time);
  // Around a change of the clocks, `cron` may answer with a time that is not later.
  for (let from = time; at <= time || !isTick(schedule, at); at = schedule.firingAfter(from))
    from = Math.max(at, from + SECOND);
  return { at, tick: { at, until: schedule.firingAfter(at) } };
}

/** By bisection, because thousands of ticks may have been missed. */
function latestTick(schedule: Schedule, first: Due, time: number): Due {
  let [latest, from, to] = [first, first.at, time];
  while (from < to && latest.tick.until <= time) {
    const middle = Math.floor((from + to) / 2);
    const next = nextTick(schedule, middle);
    if (next.at <= time) [latest, from] = [next, next.at];
    else to = middle;
  }
  return latest;
}

/** In wall time, so that the answer is the same on the day before a change of the clocks. */
function shortestSpan(schedule: Schedule, from: number): number {
  let shortest = Infinity;
  const first = schedule.namedAfter(from);
  // Such as 29 February. `cron` looks only eight years ahead, and would throw for the next one.
  if (first - from > 2 * YEAR) return first - from;
  for (let count = 0, at = first; count < SAMPLED_TICKS && at < first + YEAR; count += 1) {
    const next = schedule.namedAfter(at);
    // It names one time of the day, so no span is shorter.
    if (next - at === DAY) return DAY;
    [shortest, at] = [Math.min(shortest, next - at), next];
  }
  return shortest;
}

function scheduleOf(job: CronJob): Schedule {
  const { cronTime } = job;
  const inZone = job.nextDate();
  const moved = (date: DateTime, time: number): DateTime => date.plus(time - date.toMillis());
  return {
    firingAfter: (instant) => cronTime.getNextDateFrom(moved(inZone, instant)).toMillis(),
    namedAfter: (wallTime) => cronTime.getNextDateFrom(moved(inZone.toUTC(), wallTime)).toMillis(),
    offsetAt: (instant) => moved(inZone, instant).offset * MINUTE,
  };
}

/** The last scheduled instant up to a time. A cron only tells the next one, so this looks back further and further. */
function lastFiring(schedule: Schedule, time: number): Tick {
  let at = Infinity;
  for (let back = SECOND; at > time; back *= 2) at = schedule.firingAfter(time - back);
  let until = schedule.firingAfter(at);
  while (until <= time && until > at) [at, until] = [until, schedule.firingAfter(until)];
  return { at, until };
}

/**
 * `@nestjs/schedule` 6 and newer bring the `cron` that can fire at unnamed times. With 5 and older, an hourly job may not fire in the
 * repeated hour, although that is a tick.
 */
function isTick(schedule: Schedule, at: number): boolean {
  const offset = schedule.offsetAt(at);
  // Positive after the clocks went forward, and negative after they went back.
  const change = offset - schedule.offsetAt(at - MAX_CHANGE_REACH_MS);
  if (change === 0 && schedule.offsetAt(at + MAX_CHANGE_REACH_MS) === offset) return true;

  const wallTime = at + offset;
  const isJustAfter = schedule.offsetAt(at - Math.abs(change)) !== offset;
  if (!isJustAfter) return isNamed(schedule, wallTime);
  if (change < 0) return isNamed(schedule, wallTime) && isAtLeastHourly(schedule, wallTime);

  if (isNamed(schedule, wallTime) || isNamed(schedule, wallTime - change)) return true;
  const isAtChange = schedule.offsetAt(at - SECOND) !== offset;
  return isAtChange && schedule.namedAfter(wallTime - change - SECOND) < wallTime;
}

function isNamed(schedule: Schedule, wallTime: number): boolean {
  return schedule.namedAfter(wallTime - SECOND) === wallTime;
}

/** Whether a named time is one of a series that goes on in the next hour. `0 1,2 * * *` is just two times of the day. */
function isAtLeastHourly(schedule: Schedule, wallTime: number): boolean {
  if (!isNamed(schedule, wallTime + HOUR)) return false;
  return isNamed(schedule, wallTime - HOUR) || schedule.namedAfter(wallTime) < wallTime + HOUR;
}
