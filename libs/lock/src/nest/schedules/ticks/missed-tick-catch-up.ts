/**
 * Implements the option `catchUp`, which runs a job late if no server ran it at its scheduled time (its tick). If this process has not run
 * a tick, a **review** finds out whether another process has. If none has, and no more than `catchUp` has passed, this process runs the job
 * now.
 */
import { MAX_TIMER_MS } from '../../../utils/with-timeout.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';
import { isMissed } from '../../../core/features/jobs/job-status.js';
import { dueOf } from '../../../core/features/jobs/stored-job.js';
import { isClaimed, type Due, type Tick } from '../../../core/features/jobs/tick.js';
import type { JobRecorder } from './job-recorder.js';
import { isWithinClaimLifetime } from './tick-claims.js';

/**
 * After another process has won a scheduled run, this process waits this long before it reads the job's status record. That gives the
 * winner time to write the run to the record.
 */
const RECORD_DELAY_MS = 500;

/**
 * The check whether a scheduled run was missed is repeated while its result is unclear. The delay between two checks starts at the minimum,
 * and doubles up to the maximum.
 */
const MIN_PAUSE_MS = 250;
const MAX_PAUSE_MS = 4_000;

export interface ReviewedJob {
  readonly strategy: LockStrategy;
  /** The job's keys, in the form in which the store locks them. */
  readonly keys: readonly string[];
  /** The option `catchUp`: by how many milliseconds a missed run may start late. */
  readonly catchUp: number;
  /** Returns false once the job's keys have changed, or the shutdown has begun. */
  isCurrent(): boolean;
  /**
   * Runs the job late for a scheduled time that was missed. The processes compete for that run by taking a lock. Resolves to true if this
   * process has won, and to false if another process was first.
   */
  runLate(due: Due): Promise<boolean>;
}

/** Checks whether any server has run a job for its latest scheduled time. If none has, this class runs the job late. */
export class TickReview {
  private reviewTimer: NodeJS.Timeout | undefined;
  private skipTimer: NodeJS.Timeout | undefined;

  constructor(
    private readonly recorder: JobRecorder,
    private readonly job: ReviewedJob,
  ) {}

  /**
   * After `delay`, checks whether the job's latest scheduled run was missed, and if so, runs it late. While the result is unclear, the
   * check is repeated, for at most the duration of the option `catchUp`.
   */
  start(delay = 0, endsAt = Date.now() + delay + this.job.catchUp): void {
    if (!this.job.isCurrent()) return;
    const review = async (): Promise<void> => {
      const isSettled = await this.review().catch((error) => error instanceof LockConfigurationError);
      const pause = Math.min(Math.max(2 * delay, MIN_PAUSE_MS), MAX_PAUSE_MS);
      if (!isSettled && Date.now() + pause < endsAt) this.start(pause, endsAt);
    };
    clearTimeout(this.reviewTimer);
    this.reviewTimer = setTimeout(() => void review(), delay).unref();
  }

  /**
   * Checks that another process has really run the job, after this process has skipped a scheduled run. A process skips a run if it fails
   * to get the lock that is named after the scheduled time. If no other process's run is found, this starts the search for a missed run.
   */
  afterSkip(tick: Tick): void {
    if (this.skipTimer !== undefined) return;
    const check = async (): Promise<void> => {
      this.skipTimer = undefined;
      if (!this.job.isCurrent() || ((await this.recorder.read())?.usedUntil ?? -Infinity) >= tick.at) return;
      if (!(await this.recordIfClaimed(tick))) this.start();
    };
    this.skipTimer = setTimeout(() => void check().catch(() => this.start()), RECORD_DELAY_MS).unref();
  }

  /** For the test helper `fireTick`: whether the job would make up for a scheduled run that was missed `late` milliseconds ago. */
  async wouldCatchUp(late: number): Promise<boolean> {
    if (!this.isInWindow(late)) return false;
    const record = await this.recorder.read();
    // A missed run is made up for unless the job's status record in the store says that the job was stopped. In a test without a scheduler
    // there is no such record, because only scheduled jobs write one. The run is made up for in that case too.
    return record === undefined ? this.recorder.job.schedule() === undefined : record.stoppedAt === undefined;
  }

  stop(): void {
    clearTimeout(this.reviewTimer);
    clearTimeout(this.skipTimer);
  }

  /**
   * Checks once whether the job's latest scheduled run was missed, and if so, starts it. Resolves to true if nothing is left to do, and to
   * false if the check must be repeated.
   */
  private async review(): Promise<boolean> {
    const { job, recorder } = this;
    const record = job.isCurrent() ? await recorder.read() : undefined;
    const first = record && dueOf(record);
    const timetable = recorder.job.schedule()?.timetable;
    if (!record || !first || !timetable) return true;
    const now = Date.now();
    if (first.at > now) {
      // The job's next run is not due yet, so nothing has been missed so far.
      // With `@Interval`, however, each process's timer fires at a different moment. The next run may be due by the timer of a process that
      // has died, while this process's timer fires only in a later period. In that case, check again when the run is due.
      if (first.tick.at < (recorder.nextAfter(now)?.tick.at ?? 0))
        this.start(Math.min(first.at - now + RECORD_DELAY_MS, MAX_TIMER_MS));
      return true;
    }
    const due = timetable.latest(first, now);
    if (!isMissed(record, due) || (await this.recordIfClaimed(due.tick))) return true;
    const isInTime = (): boolean =>
      this.isInWindow(Date.now() - due.at) &&
      isWithinClaimLifetime(due.tick) &&
      recorder.scheduleText === record.schedule;
    if (!isInTime()) return true;
    // Don't start the late run while the job's key is held: the run would be skipped, and no server could run that scheduled time again.
    // The holder may be a server that has just died, so check again later.
    const states = await Promise.all(job.keys.map(async (key) => job.strategy.inspect?.(key)));
    if (states.some((state) => state?.held)) return false;
    return !isInTime() || job.runLate(due);
  }

  /**
   * Checks whether any process has already run the job for this scheduled time, and resolves to true if so. Before a run, a process takes a
   * lock that is named after the time, so this looks for that lock in the store. A run that is found is noted in the job's status record.
   */
  private async recordIfClaimed(tick: Tick): Promise<boolean> {
    if (!(await isClaimed(this.job.strategy, this.recorder.job.key, tick))) return false;
    await this.recorder.record({ kind: 'claimed elsewhere', tick: tick.at });
    return true;
  }

  private isInWindow(late: number): boolean {
    const { job, recorder } = this;
    return late <= job.catchUp && recorder.job.schedule()?.isOn !== false && job.isCurrent();
  }
}
