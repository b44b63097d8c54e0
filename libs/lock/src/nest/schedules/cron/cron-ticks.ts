/**
 * Calculates the ticks of a job of the package `cron` 2.3 to 4. A tick is one scheduled time of the job, which only one server may run. The
 * functions get each time as an argument, and never read the clock.
 *
 * Around a change to or from daylight saving time, not every instant at which `cron` fires is a tick:
 *
 * - **A time that doesn't match the expression** is no tick. Since version 4, `0 2 * * *` also fires at the second 01:00 of New York's
 *   autumn night.
 * - **A time that the clocks skip** keeps its tick. `cron` fires that tick at the change, or as much later as the clocks went forward.
 * - **A time that the clocks repeat** is one tick, at its first occurrence. A server that starts between the two occurrences would fire the
 *   second one. As an exception, a job that runs at least hourly keeps running through the repeated hour.
 *
 * A **wall time** is what the clocks in the job's time zone show, written as the milliseconds of the UTC instant that shows the same.
 */
import type { Due, Tick } from '../../../core/features/jobs/tick.js';
import type { Timetable } from './timetable.js';

/** A job of the package `cron`. */
export interface CronJob {
  readonly cronTime: {
    /** True for a job that runs once, at the date in `source`. */
    readonly realDate?: boolean;
    readonly source: unknown;
    /** Returns the next date after `start` at which the job fires. The expression is read in the time zone of `start`. */
    getNextDateFrom(start: DateTime): DateTime;
  };
  /** Whether the job's timer is set. Before version 4 of `cron`, this property is called `running`. */
  readonly isActive?: boolean;
  readonly running?: boolean;
  stop(): unknown;
  /** When the job's timer last fired. */
  lastDate(): Date | null | undefined;
  nextDate(): DateTime;
}

/** A date of the package `luxon`, as `cron` returns it. The date carries the job's time zone. */
interface DateTime {
  /** By how many minutes the date's time zone is ahead of UTC. */
  readonly offset: number;
  readonly zoneName: string | null;
  toMillis(): number;
  toUTC(): DateTime;
  plus(milliseconds: number): DateTime;
}

/** A cron expression together with its time zone. All arguments and results are in milliseconds. */
interface Schedule {
  /** The instant at which `cron` fires next. */
  firingAfter(instant: number): number;
  /**
   * The next local time that matches the cron expression. Both times are what a clock in the job's time zone shows, encoded as if that
   * clock were UTC, so daylight saving time plays no part.
   */
  matchAfter(wallTime: number): number;
  offsetAt(instant: number): number;
}

const SECOND = 1_000;
const MINUTE = 60_000;
const HOUR = 3_600_000;
const DAY = 24 * HOUR;
const YEAR = 366 * DAY;

/** How many upcoming scheduled times of a cron job `shortestSpan` compares, to find the smallest gap between two of them. */
const SAMPLED_TICKS = 64;

/** How far from a daylight saving change `cron` can fire at a wrong time. No time zone moves its clocks by more than two hours. */
const MAX_CHANGE_REACH_MS = 3 * HOUR;

/**
 * Finds the scheduled time (the tick) that made a cron job fire at `firedAt`. Undefined if the package `cron` has fired by mistake, which
 * happens around a daylight saving change.
 */
export function tickOf(job: CronJob, firedAt: number): Tick | undefined {
  const { realDate, source } = job.cronTime;
  if (realDate === true) return { at: Number(source), until: Number(source) };
  const schedule = scheduleOf(job);
  const firing = lastFiring(schedule, firedAt);
  return isTick(schedule, firing.at) ? firing : undefined;
}

/**
 * Builds the `Timetable`, which tells when the job is due, from the job's current cron expression or date.
 *
 * @throws {Error} the expression never matches, such as 30 February.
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
  // Around a daylight saving change, `cron` may return a "next" time that is not later than the given time, or a time at which the job
  // shouldn't run. Search on from a later start until the result is valid.
  for (let from = time; at <= time || !isTick(schedule, at); at = schedule.firingAfter(from))
    from = Math.max(at, from + SECOND);
  return { at, tick: { at, until: schedule.firingAfter(at) } };
}

/**
 * Finds the job's last scheduled time that is not after `time`. This is a binary search, because the job may have missed thousands of
 * scheduled times since `first`.
 */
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

/**
 * The smallest gap between two scheduled times of a cron job, in milliseconds. It is measured by the local clock time, so that an upcoming
 * daylight saving change doesn't alter the result.
 */
function shortestSpan(schedule: Schedule, from: number): number {
  let shortest = Infinity;
  const first = schedule.matchAfter(from);
  // If the next scheduled time is years away, as with 29 February, return the time until then. The package `cron` looks only eight years
  // ahead, and would throw when asked for the time after that.
  if (first - from > 2 * YEAR) return first - from;
  for (let count = 0, at = first; count < SAMPLED_TICKS && at < first + YEAR; count += 1) {
    const next = schedule.matchAfter(at);
    // A gap of exactly one day means that the expression has one time of day, so no gap can be shorter.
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
    matchAfter: (wallTime) => cronTime.getNextDateFrom(moved(inZone.toUTC(), wallTime)).toMillis(),
    offsetAt: (instant) => moved(inZone, instant).offset * MINUTE,
  };
}

/**
 * Finds the job's last scheduled time that is not after `time`. The package `cron` can only compute the next time after a given one. So
 * this asks from ever earlier starting points, until the result is not after `time`.
 */
function lastFiring(schedule: Schedule, time: number): Tick {
  let at = Infinity;
  for (let back = SECOND; at > time; back *= 2) at = schedule.firingAfter(time - back);
  let until = schedule.firingAfter(at);
  while (until <= time && until > at) [at, until] = [until, schedule.firingAfter(until)];
  return { at, until };
}

/**
 * Whether the job should really run at an instant at which the package `cron` fires. The result is false in two cases, both around a
 * daylight saving change:
 * - The time doesn't match the cron expression. Such firings happen with `@nestjs/schedule` 6 and newer.
 * - The clocks were set back, and this local time occurs for the second time. A job that runs at least hourly is exempt, and should run
 *   again. With `@nestjs/schedule` 5 and older, however, it may not fire in that hour.
 */
function isTick(schedule: Schedule, at: number): boolean {
  const offset = schedule.offsetAt(at);
  // How far the clocks have just been moved for daylight saving time: positive if forward, negative if back, and otherwise 0.
  const change = offset - schedule.offsetAt(at - MAX_CHANGE_REACH_MS);
  if (change === 0 && schedule.offsetAt(at + MAX_CHANGE_REACH_MS) === offset) return true;

  const wallTime = at + offset;
  const isJustAfter = schedule.offsetAt(at - Math.abs(change)) !== offset;
  if (!isJustAfter) return matchesExpression(schedule, wallTime);
  if (change < 0) return matchesExpression(schedule, wallTime) && isAtLeastHourly(schedule, wallTime);

  if (matchesExpression(schedule, wallTime) || matchesExpression(schedule, wallTime - change)) return true;
  const isAtChange = schedule.offsetAt(at - SECOND) !== offset;
  return isAtChange && schedule.matchAfter(wallTime - change - SECOND) < wallTime;
}

function matchesExpression(schedule: Schedule, wallTime: number): boolean {
  return schedule.matchAfter(wallTime - SECOND) === wallTime;
}

/**
 * Whether a cron job runs at least once per hour around this local time. Such a job keeps running through the hour that is repeated when
 * daylight saving time ends. `0 1,2 * * *` doesn't count, because it names just two times of day.
 */
function isAtLeastHourly(schedule: Schedule, wallTime: number): boolean {
  if (!matchesExpression(schedule, wallTime + HOUR)) return false;
  return matchesExpression(schedule, wallTime - HOUR) || schedule.matchAfter(wallTime) < wallTime + HOUR;
}
