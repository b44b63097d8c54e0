/** Describes when a scheduled job is due, and implements that for `@Interval`. `cron-ticks.ts` implements it for `@Cron`. */
import type { Due } from '../../../core/features/jobs/tick.js';

/** When a job is due. Times are milliseconds since 1970. */
export interface Timetable {
  /** The schedule as text, for messages and for the job's record. Two timetables with the same text have the same ticks. */
  readonly text: string;
  /** The first tick that this process fires after a time. Null if there is none. */
  nextAfter(time: number): Due | null;
  /**
   * The last tick that was due by `time`.
   *
   * @param first - any tick that was due by `time`, where the search begins
   */
  latest(first: Due, time: number): Due;
  /** The smallest gap between two ticks. */
  shortestSpan(): number;
}

/**
 * The ticks of `@Interval`. Each process starts its timer at its own startup, so the processes never fire at the same instant. Time is
 * therefore divided into slots of one period, and all firings within one slot count as the same tick.
 */
export class IntervalTimetable implements Timetable {
  readonly text: string;
  /** When this process has last fired, or has started its timer. */
  private firedAt: number | undefined;

  constructor(private readonly period: number) {
    this.text = `every ${period} ms`;
  }

  /** Records that this process fires at `time`, and returns the tick of that slot. */
  fire(time: number): Due {
    this.firedAt = time;
    return this.dueAt(time);
  }

  nextAfter(time: number): Due {
    this.firedAt ??= time;
    return this.dueAt(this.lastStep(this.firedAt, time) + this.period);
  }

  /** A late run claims the current slot, because the claim of an earlier slot may have expired already. */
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
