/**
 * Implements the option `catchUp`. If this process has not run a tick, a **review** finds out whether another process has. If none has, and
 * the tick is still within the `catchUp` window, this process runs the tick late.
 */
import { MAX_TIMER_MS } from '../../../utils/with-timeout.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';
import { isMissed } from '../../../core/features/jobs/job-status.js';
import { dueOf } from '../../../core/features/jobs/stored-job.js';
import { isClaimed, type Due, type Tick } from '../../../core/features/jobs/tick.js';
import type { JobRecorder } from './job-recorder.js';
import { isWithinClaimLifetime } from './tick-claims.js';

/** How much time the process that has claimed a tick gets to write to the job's record, before this process reads the record. */
const RECORD_DELAY_MS = 500;

/** The pause between two reviews of one tick starts at the minimum, and doubles up to the maximum. */
const MIN_PAUSE_MS = 250;
const MAX_PAUSE_MS = 4_000;

export interface ReviewedJob {
  readonly strategy: LockStrategy;
  /** The job's keys, in the form in which the store locks them. */
  readonly keys: readonly string[];
  /** In milliseconds. */
  readonly catchUp: number;
  /** Returns false once the job's keys have changed, or the shutdown has begun. */
  isCurrent(): boolean;
  /** Claims a tick and starts its run. Resolves to whether this process has got the claim. */
  runLate(due: Due): Promise<boolean>;
}

/** Checks whether one job's latest tick has run anywhere, and runs a missed tick late. */
export class TickReview {
  private reviewTimer: NodeJS.Timeout | undefined;
  private skipTimer: NodeJS.Timeout | undefined;

  constructor(
    private readonly recorder: JobRecorder,
    private readonly job: ReviewedJob,
  ) {}

  /**
   * Reviews the latest tick after `delay`. While the result is unclear, the review is repeated, at most until the `catchUp` window ends.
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

  /** Called when this process has skipped a tick because the claim was busy. Starts a review unless another process really has the tick. */
  afterSkip(tick: Tick): void {
    if (this.skipTimer !== undefined) return;
    const check = async (): Promise<void> => {
      this.skipTimer = undefined;
      if (!this.job.isCurrent() || ((await this.recorder.read())?.usedUntil ?? -Infinity) >= tick.at) return;
      if (!(await this.recordIfClaimed(tick))) this.start();
    };
    this.skipTimer = setTimeout(() => void check().catch(() => this.start()), RECORD_DELAY_MS).unref();
  }

  /** For the test helper `fireTick`: whether the job would catch up a tick that was missed `late` milliseconds ago. */
  async wouldCatchUp(late: number): Promise<boolean> {
    if (!this.isInWindow(late)) return false;
    const record = await this.recorder.read();
    // A test without a scheduler has no record, because only the scheduler's jobs write one at startup. Such a job still catches up.
    return record === undefined ? this.recorder.job.schedule() === undefined : record.stoppedAt === undefined;
  }

  stop(): void {
    clearTimeout(this.reviewTimer);
    clearTimeout(this.skipTimer);
  }

  /** Reviews the latest tick once. Resolves to true if nothing is left to do, and to false if the review must be repeated. */
  private async review(): Promise<boolean> {
    const { job, recorder } = this;
    const record = job.isCurrent() ? await recorder.read() : undefined;
    const first = record && dueOf(record);
    const timetable = recorder.job.schedule()?.timetable;
    if (!record || !first || !timetable) return true;
    const now = Date.now();
    if (first.at > now) {
      // The recorded next tick is still to come. But each process starts an `@Interval` timer anew, and the process that would have fired
      // then may be gone. If this process won't fire in that slot, review the tick once it is due.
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
    // While the job's key is held, a late run would be skipped and would use up the tick. The holder may be a server that has just died, so
    // try again later.
    const states = await Promise.all(job.keys.map(async (key) => job.strategy.inspect?.(key)));
    if (states.some((state) => state?.held)) return false;
    return !isInTime() || job.runLate(due);
  }

  /** Asks the store whether any process has claimed the tick, and if so, writes that to the job's record. Resolves to whether one has. */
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
