/** Ends the delay of held jobs, so that they enter their queue in the order in which they were added. */
import { withTimeout } from '../../utils/with-timeout.js';
import { goesToFront, keepsOrderOfCommands, mayBeDuplicate, type Job, type Queue } from './queue-packages.js';

/** A held job starts after this time if the process dies first, or the transaction lasts longer. Odd, so that no other delay equals it. */
export const HOLD_MS = 59_993;

/** How long later jobs wait for the start of one job. A single dead connection of a pool must not hold up the whole queue. */
const MAX_PROMOTION_MS = 10_000;

/** There is one for each queue. */
export class JobStarter {
  private readonly running = new Set<Promise<unknown>>();
  /** Resolves when no job that was passed to {@link start} so far can be overtaken any more. */
  private lastTurn: Promise<unknown> = Promise.resolve();

  constructor(private readonly queue: Queue) {}

  /** Never rejects. A job that can't be started now, because its server is away, starts when its delay ends. */
  start(jobs: readonly Job[]): Promise<unknown> {
    const starting = keepsOrderOfCommands(this.queue) ? this.startTogether(jobs) : this.startInTurn(jobs);
    this.running.add(starting);
    return starting.finally(() => this.running.delete(starting));
  }

  /** Resolves when the running starts have ended. Undefined if there are none. */
  finishing(): Promise<unknown> | undefined {
    return this.running.size === 0 ? undefined : Promise.all(this.running);
  }

  /** The jobs of the next call wait only until these commands are sent, and not for their answers. */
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

  /** For a repeated id, `add()` answers as if it had added the job. An older or newer job with that id must keep its own delay. */
  private async isStored({ id, timestamp, opts }: Job): Promise<boolean> {
    if (!mayBeDuplicate(opts)) return true;
    try {
      const stored = await this.queue.getJob(id);
      return stored?.timestamp === timestamp && stored.opts.delay === HOLD_MS;
    } catch {
      return false;
    }
  }
}

async function promote(job: Job): Promise<void> {
  // It may have run by now, and wait for its next attempt.
  if (Date.now() - job.timestamp >= HOLD_MS) return;
  try {
    await job.promote();
    if (goesToFront(job.opts)) await job.changePriority?.({ priority: 0, lifo: true });
  } catch {
    // The job has been removed, or its server is away.
  }
}
