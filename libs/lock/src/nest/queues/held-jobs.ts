/**
 * Keeps a job of BullMQ or Bull from its worker until the call's transaction has ended. Without the lock, the rows that a method has
 * written before `add()` would be stored by then.
 *
 * The job is added at once, but with a delay that the end of the transaction cuts short. So `add()` still fails if Redis is down, and
 * a crash can't lose the job. A rollback frees it too, because it may tell of the failure.
 *
 * `queue-finder.ts` finds the queues, this file decides which jobs are held and until when, and `job-starter.ts` starts them.
 */
import type { ModulesContainer } from '@nestjs/core';
import { withTimeout } from '../../utils/with-timeout.js';
import { attempt } from '../../utils/provider-proxies.js';
import { isFirstPatch } from '../../utils/wrap-method.js';
import { levelsAround, type Transaction } from '../../transactions/state/transaction.js';
import { HOLD_MS, JobStarter } from './job-starter.js';
import { findQueues } from './queue-finder.js';
import { wrapBelowOverrides, wrapUnlessSpied } from './queue-wrappers.js';
import type { Job, JobOptions, Queue, QueuePackage } from './queue-packages.js';

/** How long the end of a call waits for the start of its jobs. */
const MAX_START_WAIT_MS = 1_000;

/** How long `close()` of a queue waits for the jobs that are being started. */
const MAX_CLOSE_WAIT_MS = 10_000;

/** A method that calls one of these waits for its job, or may poll for it. If the job stayed held, it would wait for its own commit. */
const WAITS_FOR_JOB = ['waitUntilFinished', 'finished', 'getState', 'isCompleted', 'isWaiting'];

/** A job, and the starter of its queue. */
type HeldJob = readonly [Job, JobStarter];

/** The jobs of each transaction, in the order in which they were added. */
const heldJobs = new WeakMap<Transaction, Map<Job, JobStarter>>();

/** The transactions whose method has looked into a queue. The next holder will look too, perhaps before a held job is there. */
const lookers = new WeakSet<Transaction>();

export function holdJobsOfQueues(modules: ModulesContainer): void {
  // An own `add` is a spy. A frozen queue can't be wrapped.
  for (const [queue, found] of findQueues(modules))
    if (!Object.hasOwn(queue, 'add') && isFirstPatch(queue, 'held jobs'))
      attempt(() => new JobHolder(queue, found).wrapQueue());
}

/** There is one for each queue. */
class JobHolder {
  private readonly starter: JobStarter;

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
    // A helper that has only the id of a held job may wait for that job. Merely to fetch it, as in a check for duplicates, starts nothing.
    wrapUnlessSpied(queue, 'getJob', (getJob, args) => {
      const transactions = transactionsOfCalls().filter((each) => heldJobs.has(each));
      if (transactions.length === 0) return getJob(...args);
      return Promise.resolve(getJob(...args)).then((job) => (this.watchFetched(job, transactions), job));
    });
    // All lists and counts come from these two.
    waitBefore(queue, ['getJobs', 'getJobCounts'], () => {
      const transactions = transactionsOfCalls();
      for (const each of transactions) lookers.add(each);
      return startHeld(transactions);
    });
    // A script that has added thousands of jobs closes its application before they are all started.
    waitBefore(queue, ['close'], () => {
      const finishing = this.starter.finishing();
      return finishing && withTimeout(MAX_CLOSE_WAIT_MS, finishing);
    });
  }

  private optionsToSend(given: JobOptions | undefined, transaction?: Transaction): JobOptions | undefined {
    // A worker may add a job again with the stored options of a held one.
    const options = given?.delay === HOLD_MS ? { ...given, delay: 0 } : given;
    return transaction && this.queuePackage.canHold({ ...this.queue.defaultJobOptions, ...options })
      ? { ...options, delay: HOLD_MS }
      : options;
  }

  /** @param adding - the answer of `add()` or `addBulk()`. That of a test's spy may be anything. */
  private holdAdded(adding: unknown, transaction: Transaction | undefined): unknown {
    if (transaction === undefined) return adding;
    return Promise.resolve(adding).then(async (answer) => {
      await this.hold([answer].flat().filter(hasHoldDelay), transaction);
      return answer;
    });
  }

  private hold(jobs: readonly Job[], transaction: Transaction): Promise<void> | undefined {
    // The method may pass its job on, as the answer of a route.
    for (const job of jobs) job.opts.delay = job.delay = this.queuePackage.noDelay;
    if (!isPending(transaction)) return start(jobs.map((job) => [job, this.starter]));
    const held = heldJobs.get(transaction) ?? new Map<Job, JobStarter>();
    if (!heldJobs.has(transaction)) transaction.onEnd(() => startHeld([transaction]));
    heldJobs.set(transaction, held);
    for (const job of jobs) {
      held.set(job, this.starter);
      waitBefore(job, WAITS_FOR_JOB, () => (held.delete(job) ? start([[job, this.starter]]) : undefined));
    }
    return undefined;
  }

  /** `getJob()` makes another object for a held job. Waiting for that one must start the job, too. */
  private watchFetched(fetched: unknown, transactions: readonly Transaction[]): void {
    if (!hasHoldDelay(fetched)) return;
    waitBefore(fetched, WAITS_FOR_JOB, () =>
      startHeld(transactions, ([job, starter]) => job.id === fetched.id && starter === this.starter),
    );
  }
}

function hasHoldDelay(job: unknown): job is Job {
  return (job as Partial<Job> | null | undefined)?.opts?.delay === HOLD_MS;
}

/** Makes methods of an object wait for `first`, if that returns a promise. */
function waitBefore(object: object, names: readonly string[], first: () => Promise<void> | undefined): void {
  for (const name of names)
    wrapUnlessSpied(object, name, (method, args) => first()?.then(() => method(...args)) ?? method(...args));
}

function writingTransaction(): Transaction | undefined {
  return transactionsOfCalls().findLast(
    (each) => each.mayHaveWritten && isPending(each) && !lookers.has(each),
  );
}

/** The application's own transactions are left alone: their jobs are early without the library, too. */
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

/** The call waits for it, so that the next holder of its lock finds the jobs waiting, and a command may exit. */
function start(jobs: readonly HeldJob[]): Promise<void> | undefined {
  if (jobs.length === 0) return undefined;
  const byQueue = [...Map.groupBy(jobs, ([, starter]) => starter)];
  const starts = byQueue.map(([starter, held]) => starter.start(held.map(([job]) => job)));
  return withTimeout(MAX_START_WAIT_MS, Promise.all(starts));
}
