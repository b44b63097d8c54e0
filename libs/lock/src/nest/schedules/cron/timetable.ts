/** Describes when a scheduled job is due, and implements that for `@Interval`. `cron-ticks.ts` implements it for `@Cron`. */
import type { Due } from '../../../core/features/jobs/tick.js';

/** When a job is due. Times are milliseconds since 1970. */
export interface Timetable {
  /** The schedule as text, for messages and for the job's record. Two jobs with the same text are due at the same times. */
  readonly text: string;
  /** The first scheduled time at which this process fires the job after `time`. Null if there is none. */
  nextAfter(time: number): Due | null;
  /**
   * The job's last scheduled time that is not after `time`.
   *
   * @param first - any scheduled time that is not after `time`, where the search begins
   */
  latest(first: Due, time: number): Due;
  /** The smallest gap between two scheduled times of the job, in milliseconds. */
  shortestSpan(): number;
}

/**
 * Tells when a job with `@Interval` is due. Each process starts its timer at its own startup, so the processes never fire at the same
 * instant. Time is therefore divided into slots of one period, and all firings within one slot count as the same scheduled run (one tick),
 * which only one process performs.
 */
export class IntervalTimetable implements Timetable {
  readonly text: string;
  /** When this process has last fired, or has started its timer. */
  private firedAt: number | undefined;

  constructor(private readonly period: number) {
    this.text = `every ${period} ms`;
  }

  /**
   * Records that this process's `@Interval` timer fires at `time`, and returns the time slot that contains `time`. Time is divided into
   * slots as long as the interval, and only one process runs the job in each slot.
   */
  fire(time: number): Due {
    this.firedAt = time;
    return this.dueAt(time);
  }

  nextAfter(time: number): Due {
    this.firedAt ??= time;
    return this.dueAt(this.lastStep(this.firedAt, time) + this.period);
  }

  /**
   * Returns the single late run that makes up for all missed runs of an `@Interval` job.
   *
   * Time is divided into periods as long as the interval, and one lock per period keeps servers from repeating a run. The late run uses the
   * current period's lock, because the lock of an earlier period may have expired already.
   */
  latest(first: Due, time: number): Due {
    return { ...this.dueAt(time), at: this.lastStep(first.at, time) };
  }

  shortestSpan(): number {
    return this.period;
  }

  private lastStep(from: number, time: number): number {
    return from + Math.floor((time - from) / this.period) * this.period;
  }

  private dueAt(time: number): Due {
    const at = this.lastStep(0, time);
    return { at: time, tick: { at, until: at + this.period }, isSlot: true };
  }
}
