/** Starts the jobs that `hold-jobs-until-commit.ts` has held back with a delay. The jobs enter their queue in the order in which they were added. */
import { withTimeout } from '../../utils/with-timeout.js';
import { goesToFront, keepsOrderOfCommands, mayBeDuplicate, type Job, type Queue } from './bull-adapters.js';

/**
 * The delay with which a held job is added. The job starts by itself after this time if the process dies, or if the transaction lasts
 * longer. The number is odd on purpose, so that a held job can be recognized by its delay.
 */
export const HOLD_DELAY_MS = 59_993;

/** How long later jobs wait while one job is being started. A single dead connection in a pool must not block the whole queue. */
const MAX_PROMOTION_MS = 10_000;

/** Starts the held jobs of one queue. */
export class JobStarter {
  private readonly running = new Set<Promise<unknown>>();
  /** Resolves when no job that was passed to {@link start} so far can be overtaken any more. */
  private lastTurn: Promise<unknown> = Promise.resolve();

  constructor(private readonly queue: Queue) {}

  /**
   * Starts jobs, and never rejects. If a job can't be started now, because the queue's server is down, the job starts when its delay ends.
   */
  start(jobs: readonly Job[]): Promise<unknown> {
    const starting = keepsOrderOfCommands(this.queue) ? this.startTogether(jobs) : this.startInTurn(jobs);
    this.running.add(starting);
    return starting.finally(() => this.running.delete(starting));
  }

  /** Resolves when the calls of {@link start} that are in progress have finished. Undefined if there are none. */
  pendingStarts(): Promise<unknown> | undefined {
    return this.running.size === 0 ? undefined : Promise.all(this.running);
  }

  /**
   * For a queue with one connection, which keeps commands in order. The next call's jobs wait until these commands are sent, not for their
   * replies.
   */
  private async startTogether(jobs: readonly Job[]): Promise<void> {
    const checking = Promise.all(jobs.map((job) => this.isStored(job)));
    const sending = Promise.all([checking, this.lastTurn]).then(([areStored]) =>
      jobs.filter((_, index) => areStored[index]).map(promote),
    );
    this.lastTurn = sending;
    await Promise.all(await sending);
  }

  private startInTurn(jobs: readonly Job[]): Promise<unknown> {
    const startOne = async (job: Job): Promise<void> => {
      if (await this.isStored(job)) await promote(job);
    };
    return (this.lastTurn = this.lastTurn.then(async () => {
      for (const job of jobs) await withTimeout(MAX_PROMOTION_MS, startOne(job));
    }));
  }

  /**
   * Whether the queue has really stored this job. If a job with the same id exists, `add()` stores nothing, but still returns a job. The
   * other job with that id, whether older or newer, must keep its own delay.
   */
  private async isStored({ id, timestamp, opts }: Job): Promise<boolean> {
    if (!mayBeDuplicate(opts)) return true;
    try {
      const stored = await this.queue.getJob(id);
      return stored?.timestamp === timestamp && stored.opts.delay === HOLD_DELAY_MS;
    } catch {
      return false;
    }
  }
}

async function promote(job: Job): Promise<void> {
  // The delay is over, so the job may have run already and be waiting for its next attempt. That wait must not be cut short.
  if (Date.now() - job.timestamp >= HOLD_DELAY_MS) return;
  try {
    await job.promote();
    if (goesToFront(job.opts)) await job.changePriority?.({ priority: 0, lifo: true });
  } catch {
    // The job has been removed, or the queue's server is down.
  }
}
