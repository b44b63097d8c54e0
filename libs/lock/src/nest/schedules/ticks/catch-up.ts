/**
 * `catchUp`: finds out what became of a tick that this process has not run, and runs a missed one late.
 *
 *     the job starts, or changes its schedule ──┐
 *     the store was unavailable at a tick ──────┼──► review the latest tick ──missed, and in the window──► claim ──► run
 *     a claim was busy, but no process has it ──┘
 *
 * - A late run takes the tick's ordinary claim, which outlasts the window. So it never repeats a run, with or without a record.
 * - A busy claim proves nothing, because a restarted Redis refuses all locks for a while. So a review goes on until the record or
 *   the claim says that the tick is taken, or the window ends.
 * - A tick that a server tried to run is not caught up, even if that run failed, crashed or was interrupted.
 */
import { LONGEST_TIMER } from '../../../utils/with-timeout.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';
import { isMissed } from '../../../core/features/jobs/job-status.js';
import { dueOf } from '../../../core/features/jobs/stored-job.js';
import { isClaimed, type Due, type Tick } from '../../../core/features/jobs/tick.js';
import type { JobRecorder } from './job-recorder.js';
import { isClaimKept } from './tick-claims.js';

/** How long the process that has a tick gets to record that. */
const RECORD_DELAY_MS = 500;

/** The pauses between the reviews of one tick. They double. */
const MIN_PAUSE_MS = 250;
const MAX_PAUSE_MS = 4_000;

export interface ReviewedJob {
  readonly strategy: LockStrategy;
  /** As the store sees them. */
  readonly keys: readonly string[];
  /** In milliseconds. */
  readonly catchUp: number;
  /** False once the job has other keys, or the shut-down has begun. */
  isCurrent(): boolean;
  /** Claims a tick and starts its run. Resolves to whether it has got the tick. */
  runLate(due: Due): Promise<boolean>;
}

export class TickReview {
  private reviewTimer: NodeJS.Timeout | undefined;
  private skipTimer: NodeJS.Timeout | undefined;

  constructor(
    private readonly recorder: JobRecorder,
    private readonly job: ReviewedJob,
  ) {}

  /** Reviews the latest tick, again and again while that is in doubt, and at most for the length of the window. */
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

  /** Checks that another process has a tick whose claim was busy. */
  afterSkip(tick: Tick): void {
    if (this.skipTimer !== undefined) return;
    const check = async (): Promise<void> => {
      this.skipTimer = undefined;
      if (!this.job.isCurrent() || ((await this.recorder.read())?.usedUntil ?? -Infinity) >= tick.at) return;
      if (!(await this.noteClaim(tick))) this.start();
    };
    this.skipTimer = setTimeout(() => void check().catch(() => this.start()), RECORD_DELAY_MS).unref();
  }

  /** For `fireTick`: whether a tick that was missed this many milliseconds ago would run. */
  async wouldCatchUp(late: number): Promise<boolean> {
    if (!this.isInWindow(late)) return false;
    const record = await this.recorder.read();
    // Without a scheduler, no start has left a record.
    return record === undefined ? this.recorder.job.schedule() === undefined : record.stoppedAt === undefined;
  }

  stop(): void {
    clearTimeout(this.reviewTimer);
    clearTimeout(this.skipTimer);
  }

  /** Resolves to whether the latest tick is settled. */
  private async review(): Promise<boolean> {
    const { job, recorder } = this;
    const record = job.isCurrent() ? await recorder.read() : undefined;
    const first = record && dueOf(record);
    const timetable = recorder.job.schedule()?.timetable;
    if (!record || !first || !timetable) return true;
    const now = Date.now();
    if (first.at > now) {
      // An interval starts again with each process, so the one that would have fired then may be gone.
      if (first.tick.at < (recorder.nextAfter(now)?.tick.at ?? 0))
        this.start(Math.min(first.at - now + RECORD_DELAY_MS, LONGEST_TIMER));
      return true;
    }
    const due = timetable.latest(first, now);
    if (!isMissed(record, due) || (await this.noteClaim(due.tick))) return true;
    const isInTime = (): boolean =>
      this.isInWindow(Date.now() - due.at) &&
      isClaimKept(due.tick) &&
      recorder.scheduleText === record.schedule;
    if (!isInTime()) return true;
    // The run would be skipped, and use up the tick. The holder may be a server that has just died.
    const states = await Promise.all(job.keys.map(async (key) => job.strategy.inspect?.(key)));
    if (states.some((state) => state?.held)) return false;
    return !isInTime() || job.runLate(due);
  }

  /** Tells the record if a process has claimed a tick, and resolves to whether one has. */
  private async noteClaim(tick: Tick): Promise<boolean> {
    if (!(await isClaimed(this.job.strategy, this.recorder.job.key, tick))) return false;
    await this.recorder.tell({ kind: 'claimed elsewhere', tick: tick.at });
    return true;
  }

  private isInWindow(late: number): boolean {
    const { job, recorder } = this;
    return late <= job.catchUp && recorder.job.schedule()?.isOn !== false && job.isCurrent();
  }
}
