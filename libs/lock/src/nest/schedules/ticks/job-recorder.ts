import { withTimeout } from '../../../utils/with-timeout.js';
import type { JobStore } from '../../../contracts/internal/job-store.js';
import { SHUTDOWN_STEP_TIMEOUT_MS } from '../../../contracts/lock-strategy.js';
import type { JobEventPayload } from '../../../core/features/jobs/job-record-reducer.js';
import { changeJobs } from '../../../core/features/jobs/job-records.js';
import { RecordWriter } from '../../../core/features/jobs/record-writer.js';
import type { StoredJob } from '../../../core/features/jobs/stored-job.js';
import type { Due } from '../../../core/features/jobs/tick.js';
import { nextTickOf, type Schedule } from '../cron/nest-schedule-adapter.js';
import { RecordedRun } from './recorded-run.js';

/**
 * How long a job's method is delayed while the start of its run is written to the store. Without this wait, a crash in the method's first
 * lines would leave no trace.
 */
const MAX_START_DELAY_MS = 250;

/** The schedule that is stored for a job which no scheduler has registered, and which only a test starts with the helper `fireTick`. */
const NO_SCHEDULE = 'none';

export interface RecordedJob {
  /** The job's keys, joined into one string. */
  readonly key: string;
  readonly label: string;
  readonly strategy: string;
  readonly ttl: number;
  /** Returns the job's current schedule, or undefined if no scheduler has registered the job. */
  schedule(): Schedule | undefined;
  /** The schedule texts of the application's other jobs that have the same key. */
  siblings(): readonly string[];
}

/**
 * Keeps one job's status record in the store up to date with this process's runs and schedule changes. The dashboard and the CLI show that
 * record, and `features/jobs/stored-job.ts` describes it.
 */
export class JobRecorder {
  private readonly writer: RecordWriter;
  /** The state of the schedule that this process has last written to the job's status record in the store. */
  private lastRecorded:
    | { readonly kind: 'scheduled' | 'stopped' | 'disabled'; readonly text: string }
    | undefined;
  /** The runs whose outcome has not been recorded yet. */
  private readonly runs = new Set<RecordedRun>();

  constructor(
    private readonly store: JobStore,
    readonly job: RecordedJob,
  ) {
    this.writer = new RecordWriter(store, job.key);
  }

  get scheduleText(): string {
    return this.job.schedule()?.timetable.text ?? NO_SCHEDULE;
  }

  /**
   * Updates the job's status record in the store if the application has changed, stopped or started the job since the last call. The
   * scheduler has no event for such changes, so this method is polled.
   *
   * @returns whether the job has just begun to fire by its present schedule.
   */
  recordScheduleChange(): boolean {
    const schedule = this.job.schedule();
    if (schedule === undefined) return false;
    const { lastRecorded } = this;
    const { text } = schedule.timetable;
    const wasEverOn = lastRecorded !== undefined && lastRecorded.kind !== 'disabled';
    const kind = schedule.isOn ? 'scheduled' : wasEverOn ? 'stopped' : 'disabled';
    if (kind === lastRecorded?.kind && (text === lastRecorded.text || !schedule.isOn)) return false;
    this.lastRecorded = { kind, text };
    void this.record({ kind });
    return schedule.isOn;
  }

  /**
   * Records the start of a run.
   *
   * @param tick - the scheduled time of the run. Undefined if a test has started the run with `fireTick`, outside the schedule.
   */
  async begin(tick: number | undefined, overdueAt: number | undefined): Promise<RecordedRun> {
    const { label, ttl } = this.job;
    const next = (): Due | null | undefined => (tick === undefined ? undefined : this.nextAfter(tick));
    const run = new RecordedRun(
      { label, ttl, next, record: (event) => this.record(event) },
      tick ?? Date.now(),
      overdueAt,
    );
    this.runs.add(run);
    void run.ended.then(() => this.runs.delete(run));
    const recorded = run.begin();
    if (!this.writer.isFailing) await this.waitFor(MAX_START_DELAY_MS, recorded);
    return run;
  }

  /**
   * Applies an event, such as the start of a run, to the job's status record in the store. Resolves when the store has the event, or when
   * the first attempt to write it has failed.
   */
  record(event: JobEventPayload): Promise<void> {
    const { label, strategy } = this.job;
    const job = { label, strategy, schedule: this.scheduleText };
    return this.writer.add({
      ...event,
      job,
      siblings: this.job.siblings(),
      at: Date.now(),
      next: this.nextAfter(0),
    });
  }

  /** The job's next scheduled time, after both now and the time `tick`. Null if the job will not fire again. */
  nextAfter(tick: number): Due | null {
    return nextTickOf(this.job.schedule(), tick);
  }

  /**
   * Reads the job's status record from the store, with this process's own updates applied. Undefined if there is no record for the job's
   * current schedule.
   */
  async read(): Promise<StoredJob | undefined> {
    const { jobs } = await this.writer.read();
    return jobs.find(({ schedule }) => schedule === this.scheduleText);
  }

  /**
   * Writes the pending updates to the job's status record in the store, including the outcomes of runs that are just ending. Resolves when
   * that has succeeded or failed, or after a second.
   */
  flush(): Promise<void> {
    const ends = [...this.runs].filter((run) => run.isEnding).map((run) => run.ended);
    return this.waitFor(
      SHUTDOWN_STEP_TIMEOUT_MS,
      Promise.all(ends).then(() => this.writer.flush()),
    );
  }

  /** At shutdown, records the runs that are still going as `interrupted`, and writes all pending updates to the store. */
  async close(): Promise<void> {
    for (const run of this.runs) if (!run.isEnding) void run.markInterrupted();
    await this.flush();
    void this.writer.close();
  }

  /**
   * Deletes the job's status record from the store after the job's key has changed. Nothing would write to the old record again, so the job
   * would be reported as overdue.
   */
  async deleteRecord(): Promise<void> {
    await this.writer.close();
    if (this.lastRecorded === undefined) return;
    const { text } = this.lastRecorded;
    await changeJobs(this.store, this.job.key, (jobs) =>
      jobs.filter(({ schedule }) => schedule !== text),
    ).catch(() => undefined);
  }

  /** Waits for a write for at most `limit` ms. If an earlier write has already been pending for longer, this doesn't wait at all. */
  private async waitFor(limit: number, writing: Promise<void>): Promise<void> {
    if (this.writer.lag < limit) await withTimeout(limit, writing);
  }
}
