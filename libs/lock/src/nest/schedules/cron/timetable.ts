import type { Due } from '../../../core/features/jobs/tick.js';

/** When a job is due. Times are milliseconds since 1970. */
export interface Timetable {
  /** For people and for the record. Two timetables with the same text have the same ticks. */
  readonly text: string;
  /** The first tick that this process fires after a time. Null if there is none. */
  nextAfter(time: number): Due | null;
  /**
   * The last tick that was due up to a time.
   *
   * @param first - a tick that was due by then
   */
  latest(first: Due, time: number): Due;
  /** The least time between two ticks. */
  shortestSpan(): number;
}

/** The ticks of `@Interval`: the slots of the clock. Each process fires somewhere in them, depending on its start. */
export class IntervalTimetable implements Timetable {
  readonly text: string;
  /** When this process has last fired, or has started its timer. */
  private firedAt: number | undefined;

  constructor(private readonly period: number) {
    this.text = `every ${period} ms`;
  }

  /** Notes that this process fires. */
  fire(time: number): Due {
    this.firedAt = time;
    return this.dueAt(time);
  }

  nextAfter(time: number): Due {
    this.firedAt ??= time;
    return this.dueAt(this.lastStep(this.firedAt, time) + this.period);
  }

  /** A late run takes the present slot, because the claim of an earlier one may have ended. */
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
