import type { JobStore } from '../../../contracts/internal/job-store.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { Logger } from '../../../utils/logger.js';
import { maskSecrets } from '../../../utils/secrets.js';
import { afterEvent, type JobEvent } from './job-record-reducer.js';
import { changeJobs, type KeyRecords } from './job-records.js';

/** The pause before a failed write is retried. It doubles with each failure, up to the maximum. */
const MIN_PAUSE_MS = 500;
const MAX_PAUSE_MS = 30_000;

const MAX_WAITING_SKIPS = 20;

/**
 * For each store, the writers of job records whose last write has failed. Only the first of them logs a warning, so an outage causes one
 * line.
 */
const failingWriters = new WeakMap<JobStore, Set<RecordWriter>>();

/**
 * Writes updates, such as "a run has started", to one scheduled job's status record in the store. The writes happen in the background, one
 * at a time.
 *
 * An update stays queued until the store has it, or until a newer update replaces it. So the queue stays short, however long the store is
 * unavailable.
 */
export class RecordWriter {
  /** The job's events that are not written yet, the oldest first. Events that replace each other have the same map key: see `topicOf`. */
  private readonly waiting = new Map<string, JobEvent>();
  /** Resolves when the latest write has succeeded or failed. */
  private last: Promise<unknown> = Promise.resolve();
  /** The next write of the job's record, which begins when the running write has ended. It includes all updates queued until then. */
  private queued: Promise<KeyRecords> | undefined;
  private retry: NodeJS.Timeout | undefined;
  private pause = MIN_PAUSE_MS;
  private isClosed = false;
  private writingSince: number | undefined;
  private readonly failing: Set<RecordWriter>;

  constructor(
    private readonly store: JobStore,
    private readonly key: string,
  ) {
    this.failing = failingWriters.getOrInsertComputed(store, () => new Set());
  }

  get isFailing(): boolean {
    return this.failing.has(this);
  }

  /** For how many milliseconds the current write has been running. 0 if there is none. */
  get lag(): number {
    return this.writingSince === undefined ? 0 : performance.now() - this.writingSince;
  }

  /**
   * Queues an update of the job's status record, such as the start of a run. Resolves when the store has the update, or when the first
   * attempt to write it has failed.
   */
  async add(event: JobEvent): Promise<void> {
    if (this.isClosed) return;
    if ('run' in event) this.waiting.delete(event.run.id);
    // Updates of the job's status record are queued by `topic`, and a newer update replaces an older one with the same topic. An update
    // that says "this run was skipped" must not be replaced, or the record could go on showing that run as started. So its topic is the
    // run's unique id, unless too many updates are queued already.
    const topic =
      event.kind === 'skipped' && this.waiting.size < MAX_WAITING_SKIPS ? event.run.id : topicOf(event);
    const older = this.waiting.get(topic);
    if (older !== undefined && tickOf(older) > tickOf(event)) return;
    this.waiting.delete(topic);
    this.waiting.set(topic, event);
    await this.flush();
  }

  /** Tries to write the queued updates of the job's record to the store. Never rejects. */
  async flush(): Promise<void> {
    if (this.waiting.size > 0) await this.read().catch(() => undefined);
  }

  /** Writes the queued updates of this job's record, and resolves to the current records of all jobs that use the same lock key. */
  read(): Promise<KeyRecords> {
    if (this.queued !== undefined) return this.queued;
    const queued = this.last.then(() => this.write());
    this.last = queued.catch(() => undefined);
    return (this.queued = queued);
  }

  /** Drops the waiting events, and resolves when no write is under way. */
  async close(): Promise<void> {
    this.isClosed = true;
    this.waiting.clear();
    this.failing.delete(this);
    clearTimeout(this.retry);
    await this.last;
  }

  private async write(): Promise<KeyRecords> {
    this.queued = undefined;
    this.writingSince = performance.now();
    const sent = [...this.waiting];
    try {
      const records = await changeJobs(this.store, this.key, (jobs, now) =>
        sent.reduce((changed, [, event]) => afterEvent(changed, event, now), jobs),
      );
      for (const [topic, event] of sent) if (this.waiting.get(topic) === event) this.waiting.delete(topic);
      if (sent.length > 0) this.failing.delete(this);
      this.pause = MIN_PAUSE_MS;
      return records;
    } catch (error) {
      if (sent.length > 0 && !this.isClosed) this.failed(error);
      throw error;
    } finally {
      this.writingSince = undefined;
    }
  }

  private failed(error: unknown): void {
    if (this.failing.size === 0) {
      const reason = maskSecrets(error instanceof Error ? error.message : String(error));
      new Logger('DistributedLock').warn(
        `The records of jobs can't be written. Jobs run as usual, but jobs() misses their runs, and nothing is caught up. ${reason}`,
      );
    }
    this.failing.add(this);
    clearTimeout(this.retry);
    // A configuration error, such as a missing table, is retried only with the next event. A retry timer would keep a serverless database
    // awake forever.
    if (error instanceof LockConfigurationError) return;
    this.retry = setTimeout(() => void this.flush(), this.pause).unref();
    this.pause = Math.min(2 * this.pause, MAX_PAUSE_MS);
  }
}

/** Returns the name under which an update of a job's record is queued. A newer update with the same name replaces the older one. */
function topicOf(event: JobEvent): string {
  if (event.kind !== 'run') return event.kind;
  return event.run.endedAt === undefined ? event.run.id : event.run.outcome;
}

function tickOf(event: JobEvent): number {
  return 'run' in event ? event.run.tick : 0;
}
