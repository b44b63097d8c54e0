/**
 * Holds back a BullMQ or Bull job that a locked call adds, until the call's transaction has ended. Without the lock's transaction, the rows
 * that the method writes before `add()` would be stored at once. With the transaction, a worker could start before those rows are
 * committed.
 *
 * The job is added at once, but with a delay that the end of the transaction cuts short. So `add()` still fails if Redis is down, and a
 * crash can't lose the job. A rollback starts the job too, because the job may be there to report the failure.
 *
 * `queue-finder.ts` finds the queues, this file decides which jobs are held and until when, and `held-job-promoter.ts` starts them.
 */
import type { ModulesContainer } from '@nestjs/core';
import { withTimeout } from '../../utils/with-timeout.js';
import { Logger } from '../../utils/logger.js';
import { attempt } from '../../utils/provider-proxies.js';
import { isFirstPatch } from '../../utils/wrap-method.js';
import { levelsAround, type Transaction } from '../../transactions/state/transaction.js';
import { HOLD_DELAY_MS, JobStarter } from './held-job-promoter.js';
import { findQueues } from './queue-finder.js';
import { wrapBelowOverrides, wrapUnlessSpied } from './queue-wrappers.js';
import type { Job, JobOptions, Queue, QueuePackage } from './bull-adapters.js';

/** How long a locked call waits for its held jobs to start, after its transaction has ended. */
const MAX_START_WAIT_MS = 1_000;

/** How long `close()` of a queue waits for the promotions of delayed jobs that are in progress. */
const MAX_CLOSE_WAIT_MS = 10_000;

/**
 * The methods with which code waits or polls for a queue job. Each of these methods starts a held job at
 * once. Otherwise a locked method that awaits `job.waitUntilFinished()` would wait for its own commit.
 */
const JOB_WAIT_METHODS = ['waitUntilFinished', 'finished', 'getState', 'isCompleted', 'isWaiting'];

/** A held job, and the object that will start the job in its queue. */
type HeldJob = readonly [Job, JobStarter];

/** The held jobs of each transaction, in the order in which they were added. */
const heldJobs = new WeakMap<Transaction, Map<Job, JobStarter>>();

/**
 * The transactions in which a locked method has listed or counted the jobs of a queue. Jobs that such a method adds are not held back until
 * the commit. The next holder of the lock will read the queue too, and could miss a job that is still delayed.
 */
const queueReaders = new WeakSet<Transaction>();

export function holdJobsOfQueues(modules: ModulesContainer): void {
  // Wrap each queue once. A queue with `add` as an own property has a test's spy on it, and is left alone. `attempt` ignores the error that
  // wrapping a frozen queue throws.
  for (const [queue, found] of findQueues(modules))
    if (!Object.hasOwn(queue, 'add') && isFirstPatch(queue, 'held jobs'))
      attempt(() => new JobHolder(queue, found).wrapQueue());
}

/** Wraps the methods of one queue, so that the queue holds jobs back. */
class JobHolder {
  private readonly starter: JobStarter;
  /** The running calls of `add()` and `addBulk()` that may hold their jobs, each with its transaction. */
  private readonly adding = new Map<Promise<unknown>, Transaction>();

  constructor(
    private readonly queue: Queue,
    private readonly queuePackage: QueuePackage,
  ) {
    this.starter = new JobStarter(queue);
  }

  wrapQueue(): void {
    const { queue } = this;
    wrapBelowOverrides(queue, 'add', (add, args) => {
      const transaction = writingTransaction();
      const index = this.queuePackage.optionsIndex(args);
      const options = this.optionsToSend(args[index] as JobOptions | undefined, transaction);
      if (options === args[index]) return add(...args);
      return this.holdAdded(add(...Object.assign([...args], { [index]: options })), transaction);
    });
    wrapBelowOverrides(queue, 'addBulk', (addBulk, [given, ...rest]) => {
      if (!Array.isArray(given)) return addBulk(given, ...rest);
      const transaction = writingTransaction();
      const jobs = given.map((job: { readonly opts?: JobOptions }) => {
        const opts = this.optionsToSend(job.opts, transaction);
        return opts === job.opts ? job : { ...job, opts };
      });
      return this.holdAdded(addBulk(jobs, ...rest), transaction);
    });
    // Code may fetch a held job by its id, and then wait for it. Fetching alone, as in a check for
    // duplicates, doesn't start the job.
    wrapUnlessSpied(queue, 'getJob', (getJob, args) => {
      const transactions = transactionsOfCalls().filter((each) => heldJobs.has(each));
      if (transactions.length === 0) return getJob(...args);
      return Promise.resolve(getJob(...args)).then((job) => (this.watchFetched(job, transactions), job));
    });
    // Before a locked method lists or counts jobs, start the jobs that its transaction holds back, so that the result includes them. All
    // methods that list or count jobs go through `getJobs` or `getJobCounts`.
    waitBefore(queue, ['getJobs', 'getJobCounts'], () => {
      const transactions = transactionsOfCalls();
      for (const each of transactions) queueReaders.add(each);
      return startHeld(transactions);
    });
    wrapUnlessSpied(queue, 'close', (close, args) => {
      const transaction = transactionsOfCalls().findLast((each) => isPending(each) && this.hasJobsIn(each));
      const closeLast = (): unknown => this.afterStarts(() => close(...args));
      if (transaction === undefined) return closeLast();
      closeAfter(transaction, closeLast);
      return Promise.resolve();
    });
  }

  private hasJobsIn(transaction: Transaction): boolean {
    const starters = heldJobs.get(transaction)?.values() ?? [];
    return [...this.adding.values()].includes(transaction) || [...starters].includes(this.starter);
  }

  /**
   * Calls `close` once the jobs that are being added or promoted are in the queue. A script that has added thousands of jobs may close its
   * application before all of them have left their delay.
   */
  private afterStarts(close: () => unknown): unknown {
    if (this.adding.size === 0 && this.starter.pendingStarts() === undefined) return close();
    const starting = Promise.allSettled(this.adding.keys()).then(() => this.starter.pendingStarts());
    return withTimeout(MAX_CLOSE_WAIT_MS, starting).then(close);
  }

  private optionsToSend(given: JobOptions | undefined, transaction?: Transaction): JobOptions | undefined {
    // A worker may add a new job with the stored options of an old job, which include the delay that the library added to hold the old job
    // back. Remove that delay from the new job.
    const options = given?.delay === HOLD_DELAY_MS ? { ...given, delay: 0 } : given;
    return transaction && this.queuePackage.canHold({ ...this.queue.defaultJobOptions, ...options })
      ? { ...options, delay: HOLD_DELAY_MS }
      : options;
  }

  /** @param adding - what `add()` or `addBulk()` has returned. If a test spies on the method, this may be any value. */
  private holdAdded(adding: unknown, transaction: Transaction | undefined): unknown {
    if (transaction === undefined) return adding;
    const holding = Promise.resolve(adding).then(async (added) => {
      await this.hold([added].flat().filter(hasHoldDelay), transaction);
      return added;
    });
    this.adding.set(holding, transaction);
    return holding.finally(() => this.adding.delete(holding));
  }

  private hold(jobs: readonly Job[], transaction: Transaction): Promise<void> | undefined {
    // Hide the library's delay on the job object, because the method may pass the job on, for example as the response of a route.
    for (const job of jobs) job.opts.delay = job.delay = this.queuePackage.noDelay;
    if (!isPending(transaction)) return start(jobs.map((job) => [job, this.starter]));
    const held = heldJobs.get(transaction) ?? new Map<Job, JobStarter>();
    if (!heldJobs.has(transaction)) transaction.onEnd(() => startHeld([transaction]));
    heldJobs.set(transaction, held);
    for (const job of jobs) {
      held.set(job, this.starter);
      waitBefore(job, JOB_WAIT_METHODS, () => (held.delete(job) ? start([[job, this.starter]]) : undefined));
    }
    return undefined;
  }

  /**
   * Makes the {@link JOB_WAIT_METHODS} of a fetched job start that job. The methods of the object from
   * `add()` already do so, but `getJob()` returns a new object.
   */
  private watchFetched(fetched: unknown, transactions: readonly Transaction[]): void {
    if (!hasHoldDelay(fetched)) return;
    waitBefore(fetched, JOB_WAIT_METHODS, () =>
      startHeld(transactions, ([job, starter]) => job.id === fetched.id && starter === this.starter),
    );
  }
}

/**
 * Closes a queue when a transaction has ended and its held jobs have started. A closed queue could not start them, and they must not start
 * before the commit. The call waits only briefly for that, because Bull's `close()` waits for the running job, which may be this call.
 */
function closeAfter(transaction: Transaction, close: () => unknown): void {
  transaction.onEnd(() => {
    void startHeld([transaction]);
    const closing = Promise.try(close).catch((error: unknown) =>
      new Logger('DistributedLock').error(
        `A queue that a locked method has closed failed to close: ${String(error)}`,
      ),
    );
    return withTimeout(MAX_START_WAIT_MS, closing);
  });
}

function hasHoldDelay(job: unknown): job is Job {
  return (job as Partial<Job> | null | undefined)?.opts?.delay === HOLD_DELAY_MS;
}

/** Wraps methods of an object, so that each calls `first` beforehand, and waits for it if `first` returns a promise. */
function waitBefore(object: object, names: readonly string[], first: () => Promise<void> | undefined): void {
  for (const name of names)
    wrapUnlessSpied(object, name, (method, args) => first()?.then(() => method(...args)) ?? method(...args));
}

function writingTransaction(): Transaction | undefined {
  return transactionsOfCalls().findLast(
    (each) => each.mayHaveWritten && isPending(each) && !queueReaders.has(each),
  );
}

/**
 * The transactions around the running code that were begun by a locked call. Only these hold back queue jobs. In a transaction that the
 * application begins itself, jobs start before the commit, as they would without the library.
 */
function transactionsOfCalls(): readonly Transaction[] {
  return levelsAround().flatMap(({ transaction }) => (transaction.begunBy === 'lock' ? transaction : []));
}

function isPending({ isOpen, isEnding }: Transaction): boolean {
  return isOpen || isEnding;
}

function startHeld(
  transactions: readonly Transaction[],
  isWanted: (held: HeldJob) => boolean = () => true,
): Promise<void> | undefined {
  const jobs = transactions.flatMap((transaction) => {
    const held = heldJobs.get(transaction);
    const wanted = [...(held ?? [])].filter(isWanted);
    for (const [job] of wanted) held?.delete(job);
    return wanted;
  });
  return start(jobs);
}

/**
 * Starts held jobs. The locked call awaits the result. That way the next call with the same lock finds the
 * jobs in the queue, and a script can exit safely.
 */
function start(jobs: readonly HeldJob[]): Promise<void> | undefined {
  if (jobs.length === 0) return undefined;
  const byQueue = [...Map.groupBy(jobs, ([, starter]) => starter)];
  const starts = byQueue.map(([starter, held]) => starter.start(held.map(([job]) => job)));
  return withTimeout(MAX_START_WAIT_MS, Promise.all(starts));
}
