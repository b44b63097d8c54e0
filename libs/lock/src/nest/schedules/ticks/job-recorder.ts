import { withTimeout } from '../../../utils/with-timeout.js';
import type { JobStore } from '../../../contracts/internal/job-store.js';
import { LAST_WAIT_MS } from '../../../contracts/lock-strategy.js';
import type { JobFact } from '../../../core/features/jobs/job-events.js';
import { changeJobs } from '../../../core/features/jobs/job-records.js';
import { RecordWriter } from '../../../core/features/jobs/record-writer.js';
import type { StoredJob } from '../../../core/features/jobs/stored-job.js';
import type { Due } from '../../../core/features/jobs/tick.js';
import { nextTickOf, type Schedule } from '../cron/nest-schedule.js';
import { RecordedRun } from './recorded-run.js';

/** How long a run waits for its start to be recorded. Without that, a crash in its first lines would leave no trace. */
const MAX_START_DELAY_MS = 250;

/** The schedule of a job that only `fireTick` fires. */
const NO_SCHEDULE = 'none';

export interface RecordedJob {
  /** Its keys, in one text. */
  readonly key: string;
  readonly label: string;
  readonly strategy: string;
  readonly ttl: number;
  /** Undefined if no scheduler has it. */
  schedule(): Schedule | undefined;
  /** The schedules of the application's other jobs with this key. */
  siblings(): readonly string[];
}

/** Tells the record of one job what this process does with it. `features/jobs/stored-job.ts` describes the record. */
export class JobRecorder {
  private readonly writer: RecordWriter;
  /** What the record was last told of the schedule. */
  private told: { readonly kind: 'scheduled' | 'stopped' | 'disabled'; readonly text: string } | undefined;
  /** The runs that have not told their end. */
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
   * Tells the record if the application has changed, stopped or started the job. The scheduler has no event for that.
   *
   * @returns whether the job has just begun to fire by its present schedule.
   */
  noteSchedule(): boolean {
    const schedule = this.job.schedule();
    if (schedule === undefined) return false;
    const { told } = this;
    const { text } = schedule.timetable;
    const wasEverOn = told !== undefined && told.kind !== 'disabled';
    const kind = schedule.isOn ? 'scheduled' : wasEverOn ? 'stopped' : 'disabled';
    if (kind === told?.kind && (text === told.text || !schedule.isOn)) return false;
    this.told = { kind, text };
    void this.tell({ kind });
    return schedule.isOn;
  }

  /**
   * Records the start of a run.
   *
   * @param tick - undefined for a tick of `fireTick`, which says nothing about the schedule
   */
  async begin(tick: number | undefined, overdueAt: number | undefined): Promise<RecordedRun> {
    const { label, ttl } = this.job;
    const next = (): Due | null | undefined => (tick === undefined ? undefined : this.nextAfter(tick));
    const run = new RecordedRun(
      { label, ttl, next, tell: (fact) => this.tell(fact) },
      tick ?? Date.now(),
      overdueAt,
    );
    this.runs.add(run);
    void run.ended.then(() => this.runs.delete(run));
    const recorded = run.begin();
    if (!this.writer.isFailing) await this.waitFor(MAX_START_DELAY_MS, recorded);
    return run;
  }

  /** Resolves when the store has the fact, or the first try has failed. */
  tell(fact: JobFact): Promise<void> {
    const { label, strategy } = this.job;
    const job = { label, strategy, schedule: this.scheduleText };
    return this.writer.add({
      ...fact,
      job,
      siblings: this.job.siblings(),
      at: Date.now(),
      next: this.nextAfter(0),
    });
  }

  /** The first tick that lies in the future and after a given one. Null if there is none. */
  nextAfter(tick: number): Due | null {
    return nextTickOf(this.job.schedule(), tick);
  }

  /** The record, with all that this process has told it. Undefined if there is none for the present schedule. */
  async read(): Promise<StoredJob | undefined> {
    const { jobs } = await this.writer.read();
    return jobs.find(({ schedule }) => schedule === this.scheduleText);
  }

  /** Resolves when the record has all that can be told now, or that has failed, and at the latest after a second. */
  flush(): Promise<void> {
    const ends = [...this.runs].filter((run) => run.isEnding).map((run) => run.ended);
    return this.waitFor(
      LAST_WAIT_MS,
      Promise.all(ends).then(() => this.writer.flush()),
    );
  }

  /** Tells the record that the runs which still go on end with the application. */
  async close(): Promise<void> {
    for (const run of this.runs) if (!run.isEnding) void run.abandon();
    await this.flush();
    void this.writer.close();
  }

  /** Deletes the record, because the job has another key now. It would become overdue. */
  async forget(): Promise<void> {
    await this.writer.close();
    if (this.told === undefined) return;
    const { text } = this.told;
    await changeJobs(this.store, this.job.key, (jobs) =>
      jobs.filter(({ schedule }) => schedule !== text),
    ).catch(() => undefined);
  }

  /** Doesn't wait at all behind a write that has already taken longer than the limit. */
  private async waitFor(limit: number, writing: Promise<void>): Promise<void> {
    if (this.writer.lag < limit) await withTimeout(limit, writing);
  }
}
