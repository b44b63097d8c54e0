/** What the library uses of BullMQ 5 and 6 and of Bull 4, and where they differ. It imports none of them, because all may be missing. */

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
  /** Bull lacks it. */
  changePriority?(to: { priority: number; lifo: boolean }): Promise<void>;
}

export interface Queue {
  readonly defaultJobOptions?: JobOptions;
  getJob(id: string): Promise<Job | null | undefined>;
  /** From BullMQ 6 on. */
  getBackend?(): object;
}

export interface QueuePackage {
  /** A field that the constructor of its queues sets. Mocks lack it, and so do workers and flow producers. */
  readonly marker: string;
  /** The `delay` of a job that was added without one. */
  readonly noDelay: 0 | undefined;
  /** Where the options stand among the arguments of `add()`. */
  optionsIndex(args: readonly unknown[]): number;
  /** Whether a delay that is cut short leaves a job with these options as it would be without the delay. */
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
  // The name is optional: `add(data, options)`.
  optionsIndex: ([name]) => (typeof name === 'string' ? 2 : 1),
  // Bull can't move a delayed job to the front of its queue. With a priority, it ignores `lifo`.
  canHold: (options) => isPlainJob(options) && !goesToFront(options),
};

/** Undefined for an object that is no queue. It runs no getter of the object. */
export function packageOf(value: object): QueuePackage | undefined {
  return [BULLMQ, BULL].find(({ marker }) => Object.hasOwn(value, marker) && 'getJobLogs' in value);
}

/** A deduplication with further options, such as `replace`, gives the delay to another job, or treats a delayed job differently. */
function isPlainJob({ delay, repeat, debounce, deduplication = debounce }: JobOptions): boolean {
  const isPlain = Object.entries(deduplication ?? {}).every(([name, on]) => !on || /^(id|ttl)$/.test(name));
  return !delay && !repeat && isPlain;
}

export function goesToFront({ lifo, priority }: JobOptions): boolean {
  return Boolean(lifo) && !priority;
}

/** Whether `add()` may have answered with a job that it has not stored, because the queue had one with that id. */
export function mayBeDuplicate({ jobId, deduplication, debounce }: JobOptions): boolean {
  return (jobId ?? deduplication ?? debounce) !== undefined;
}

/** A queue on Redis sends all commands through one `client`. BullMQ's back end for PostgreSQL has a pool instead. */
export function keepsOrderOfCommands(queue: Queue): boolean {
  return 'client' in (queue.getBackend?.() ?? queue);
}
