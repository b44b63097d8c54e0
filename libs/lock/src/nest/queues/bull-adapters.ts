/**
 * What the library uses of BullMQ 5 and 6 and of Bull 4, and where these packages differ. None is imported, because all of them may be
 * missing.
 */

export interface JobOptions {
  delay?: number;
  readonly lifo?: boolean;
  readonly priority?: number;
  readonly repeat?: unknown;
  readonly jobId?: string | number;
  readonly deduplication?: object;
  readonly debounce?: object;
}

export interface Job {
  readonly id: string;
  readonly timestamp: number;
  readonly opts: JobOptions;
  delay?: number;
  promote(): Promise<void>;
  /** Only BullMQ has this method. */
  changePriority?(to: { priority: number; lifo: boolean }): Promise<void>;
}

export interface Queue {
  readonly defaultJobOptions?: JobOptions;
  getJob(id: string): Promise<Job | null | undefined>;
  /** Returns the queue's storage backend, Redis or PostgreSQL. Only BullMQ 6 and newer have this method. */
  getBackend?(): object;
}

export interface QueuePackage {
  /**
   * A field that the constructor of the package's `Queue` sets, by which a real queue is recognized. Mocks, workers and flow producers lack
   * it.
   */
  readonly marker: string;
  /** The `delay` of a job that was added without one. */
  readonly noDelay: 0 | undefined;
  /** Where the options stand among the arguments of `add()`. */
  optionsIndex(args: readonly unknown[]): number;
  /**
   * Whether a job with these options can be held back until a transaction ends. The library does so by adding the job with a delay, and
   * promoting it later. The job must then behave as if it had never had the delay.
   */
  canHold(options: JobOptions): boolean;
}

const BULLMQ: QueuePackage = {
  marker: 'jobsOpts',
  noDelay: undefined,
  optionsIndex: () => 2,
  canHold: isPlainJob,
};

const BULL: QueuePackage = {
  marker: 'getJobFromId',
  noDelay: 0,
  // In Bull, the job's name is optional: `add(data, options)`.
  optionsIndex: ([name]) => (typeof name === 'string' ? 2 : 1),
  // Bull can't move a delayed job to the front of its queue, so a job with `lifo` is not held back, unless it
  // also has a priority, which makes Bull ignore `lifo`.
  canHold: (options) => isPlainJob(options) && !goesToFront(options),
};

/** The package that a queue belongs to, or undefined if the object is no queue. This runs no getter of the object. */
export function packageOf(value: object): QueuePackage | undefined {
  return [BULLMQ, BULL].find(({ marker }) => Object.hasOwn(value, marker) && 'getJobLogs' in value);
}

/**
 * Whether the library can safely add a temporary delay to a job. That is the case if the job has no delay of its own, doesn't repeat, and
 * has no deduplication options other than `id` and `ttl`. With an option such as `replace`, BullMQ would pass the delay on to another job,
 * or treat a delayed job differently.
 */
function isPlainJob({ delay, repeat, debounce, deduplication = debounce }: JobOptions): boolean {
  const isPlain = Object.entries(deduplication ?? {}).every(([name, on]) => !on || /^(id|ttl)$/.test(name));
  return !delay && !repeat && isPlain;
}

/** The members of a queue of Bull before 4.13 with which Bull ends the delays that are over. */
interface OldBullQueue extends Queue {
  readonly token: string;
  toKey(name: string): string;
  readonly client: {
    zadd(key: string, mode: 'XX', score: number, id: string): Promise<unknown>;
    updateDelaySet(keysAndArgs: readonly (string | number)[]): Promise<unknown>;
  };
}

/** Bull shows no version, but has had `getCountsPerPriority` since 4.13. */
function isOldBull(queue: Queue): queue is OldBullQueue {
  return packageOf(queue) === BULL && !('getCountsPerPriority' in queue);
}

/**
 * Moves a delayed job into its queue.
 *
 * Up to Bull 4.12.3, `promote()` takes a paused queue without jobs for a running one. The job then runs during the pause, or `resume()`
 * overwrites it. The script that ends a delay has no such fault. So an old Bull's job is made due at the time 0, and that script runs for
 * this time, which moves no other job.
 */
export function endDelay(queue: Queue, job: Job): Promise<unknown> {
  if (!isOldBull(queue)) return job.promote();
  const keys = ['delayed', 'active', 'wait', 'priority', 'paused', 'meta-paused'].map((name) =>
    queue.toKey(name),
  );
  return Promise.all([
    queue.client.zadd(keys[0], 'XX', 0, job.id),
    queue.client.updateDelaySet([...keys, queue.toKey(''), 0, queue.token]),
  ]);
}

export function goesToFront({ lifo, priority }: JobOptions): boolean {
  return Boolean(lifo) && !priority;
}

/** Whether `add()` may have returned a job without storing it, because the queue already had a job with the same id. */
export function mayBeDuplicate({ jobId, deduplication, debounce }: JobOptions): boolean {
  return (jobId ?? deduplication ?? debounce) !== undefined;
}

/**
 * Whether a queue's commands reach its server in the order in which they were sent. That is true with Redis, where the queue has a single
 * `client`. It is false with BullMQ's PostgreSQL backend, which uses a connection pool.
 */
export function keepsOrderOfCommands(queue: Queue): boolean {
  return 'client' in (queue.getBackend?.() ?? queue);
}
