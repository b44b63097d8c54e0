/**
 * Starts the BullMQ or Bull jobs that were held back with a delay until a transaction ended (see
 * `hold-jobs-until-commit.ts`). To **promote** such a job is to end its delay, so that workers can take it.
 * The jobs enter their queue in the order in which they were added.
 */
import { withTimeout } from '../../utils/with-timeout.js';
import {
  endDelay,
  goesToFront,
  keepsOrderOfCommands,
  mayBeDuplicate,
  type Job,
  type Queue,
} from './bull-adapters.js';

/**
 * The delay that the library gives to a job which is added inside a locked call's transaction, so that no worker takes the job before the
 * commit. The end of the transaction cuts the delay short. If the process dies, or the transaction lasts longer, the job starts by itself
 * after this time. The number is odd on purpose, so that the library can recognize its own delay.
 */
export const HOLD_DELAY_MS = 59_993;

/**
 * How long the library waits for the promotion of one delayed job before it goes on to the next job. This applies to queues with a
 * connection pool, whose jobs are promoted one by one. Without a limit, one dead connection would block all later jobs.
 */
const MAX_PROMOTION_MS = 10_000;

/** Promotes the held jobs of one queue. */
export class JobStarter {
  private readonly running = new Set<Promise<unknown>>();
  /**
   * Resolves when the jobs of all earlier calls of {@link start} have their place in the queue. The next call waits for this, so that jobs
   * keep their order.
   */
  private lastTurn: Promise<unknown> = Promise.resolve();

  constructor(private readonly queue: Queue) {}

  /**
   * Promotes jobs, and never rejects. If a job can't be started now, because the queue's server is down, the
   * job starts when its delay ends.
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
   * Promotes all the jobs at once. This is for a queue with a single connection, where commands arrive in the
   * order in which they were sent. The next group of jobs therefore waits only until these commands are sent.
   * It stays in order without waiting for their replies.
   */
  private async startTogether(jobs: readonly Job[]): Promise<void> {
    const checking = Promise.all(jobs.map((job) => this.isStored(job)));
    const sending = Promise.all([checking, this.lastTurn]).then(([areStored]) =>
      jobs.filter((_, index) => areStored[index]).map((job) => promote(this.queue, job)),
    );
    this.lastTurn = sending;
    await Promise.all(await sending);
  }

  private startInTurn(jobs: readonly Job[]): Promise<unknown> {
    const startOne = async (job: Job): Promise<void> => {
      if (await this.isStored(job)) await promote(this.queue, job);
    };
    return (this.lastTurn = this.lastTurn.then(async () => {
      for (const job of jobs) await withTimeout(MAX_PROMOTION_MS, startOne(job));
    }));
  }

  /**
   * Whether `add()` has really stored this job in the queue. If the queue already has a job with the same id, `add()` stores nothing, but
   * still returns a job object. Promoting that object would start the other job, which must keep its own delay.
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

async function promote(queue: Queue, job: Job): Promise<void> {
  // Don't promote a job after the library's delay is over. The job may have run and failed by now, and be delayed again for a retry. That
  // backoff must not be cut short.
  if (Date.now() - job.timestamp >= HOLD_DELAY_MS) return;
  try {
    await endDelay(queue, job);
    if (goesToFront(job.opts)) await job.changePriority?.({ priority: 0, lifo: true });
  } catch {
    // The job has been removed, or the queue's server is down. Ignore the error, because a job that still exists starts when its delay
    // ends.
  }
}
