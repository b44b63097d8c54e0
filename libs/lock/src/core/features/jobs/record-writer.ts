import type { JobStore } from '../../../contracts/internal/job-store.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { Logger } from '../../../utils/logger.js';
import { maskSecrets } from '../../../utils/secrets.js';
import { afterEvent, type JobEvent } from './job-events.js';
import { changeJobs, type KeyRecords } from './job-records.js';

/** The pauses between the tries of a write. They double. */
const MIN_PAUSE_MS = 500;
const MAX_PAUSE_MS = 30_000;

const MAX_WAITING_SKIPS = 20;

/** The writers of each store whose last write has failed. The first of them logs a line for all. */
const failingWriters = new WeakMap<JobStore, Set<RecordWriter>>();

/**
 * Sends the events of one job to its record, in the background and one write at a time. An event waits until the store has it, or
 * until a newer one makes it needless. So few events wait, however long the store is unavailable.
 */
export class RecordWriter {
  /** By what they tell, the oldest first. */
  private readonly waiting = new Map<string, JobEvent>();
  /** Settles when the last write has. */
  private last: Promise<unknown> = Promise.resolve();
  /** The write that has not begun yet. */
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

  /** For how many milliseconds the present write has been under way. */
  get lag(): number {
    return this.writingSince === undefined ? 0 : performance.now() - this.writingSince;
  }

  /** Resolves when the store has the event, or the first try has failed. */
  async add(event: JobEvent): Promise<void> {
    if (this.isClosed) return;
    if ('run' in event) this.waiting.delete(event.run.id);
    // The store may have the start of each skipped run, and only that run's own event takes the start back.
    const topic =
      event.kind === 'skipped' && this.waiting.size < MAX_WAITING_SKIPS ? event.run.id : topicOf(event);
    const older = this.waiting.get(topic);
    if (older !== undefined && tickOf(older) > tickOf(event)) return;
    this.waiting.delete(topic);
    this.waiting.set(topic, event);
    await this.flush();
  }

  /** Tries to write the waiting events. Never rejects. */
  async flush(): Promise<void> {
    if (this.waiting.size > 0) await this.read().catch(() => undefined);
  }

  /** Writes the waiting events, and resolves to the jobs of the key. */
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
    // The next event tries again. A timer would keep a serverless database awake for ever.
    if (error instanceof LockConfigurationError) return;
    this.retry = setTimeout(() => void this.flush(), this.pause).unref();
    this.pause = Math.min(2 * this.pause, MAX_PAUSE_MS);
  }
}

/** Of two events with one topic, the record needs only the newer. */
function topicOf(event: JobEvent): string {
  if (event.kind !== 'run') return event.kind;
  return event.run.endedAt === undefined ? event.run.id : event.run.outcome;
}

function tickOf(event: JobEvent): number {
  return 'run' in event ? event.run.tick : 0;
}
