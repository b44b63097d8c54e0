/**
 * Puts a BullMQ job back into its queue if its processor gets no lock. BullMQ may not be installed, so nothing is imported from it.
 *
 * A job has one attempt by default, so a busy lock would fail the job for good, although its method has not run. The job doesn't wait for
 * minutes as an event does, because it would occupy the worker. A worker with a concurrency of 1 keeps the order of its jobs, so its job
 * returns to the front of the queue.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { LockShutdownError } from '../../../contracts/lock-error.js';
import { isTransient } from './event-waits.js';

/** The metadata key of `@Processor` from `@nestjs/bullmq`. It is set on the class, whose method `process` gets a job and its token. */
const PROCESSOR = 'bullmq:processor_metadata';

/** How often a job may be started before it fails. With the default `waitTime`, that adds up to the ten minutes that an event may wait. */
const MAX_STARTS = 100;

const DELAY_MS = 1_000;

interface QueueJob {
  readonly attemptsStarted?: number;
  readonly repeatJobKey?: string;
  readonly opts?: { readonly attempts?: number };
  moveToDelayed(time: number, token: string): Promise<void>;
  moveToWait?(token: string): Promise<unknown>;
}

/**
 * Whether a BullMQ worker calls the locked `process` directly. If a subclass overrides `process` and calls `super.process()`, the job is
 * not put back, because the override may have done work that must not be repeated.
 *
 * @param prototype - the prototype whose `process` has the lock
 */
export function isProcessor(self: object, prototype: object): boolean {
  let owner = Object.getPrototypeOf(self) as object | null;
  while (owner !== null && !Object.hasOwn(owner, 'process'))
    owner = Object.getPrototypeOf(owner) as object | null;
  return owner === prototype && Reflect.hasMetadata(PROCESSOR, self.constructor);
}

/**
 * Runs the locked call of a BullMQ processor, and puts the job back into its queue if the call gets no lock.
 *
 * @param call - makes the locked call, and calls `onBegin` before the method runs
 */
export function processJob(
  host: object,
  [given, token]: readonly unknown[],
  call: (onBegin: () => void) => Promise<unknown>,
): Promise<unknown> {
  let hasBegun = false;
  return call(() => (hasBegun = true)).catch(async (refusal: Error) => {
    const job = Object(given) as QueueJob;
    const isPassing = isTransient(refusal) || refusal instanceof LockShutdownError;
    // A worker always passes a token. Without one, the application has called `process` itself, and gets the error.
    if (hasBegun || !isPassing || typeof token !== 'string') throw refusal;
    const isOrdered = job.moveToWait !== undefined && concurrencyOf(host) === 1;
    if (!mustGoBack(job, isOrdered)) throw refusal;
    const moving: Promise<unknown> = isOrdered
      ? sleep(DELAY_MS).then(() => job.moveToWait?.(token))
      : job.moveToDelayed(Date.now() + DELAY_MS, token);
    await moving.catch(() => Promise.reject(refusal));
    // An error with the name `DelayedError` tells BullMQ that the job was moved, and has not failed.
    throw Object.assign(new Error('The job got no lock, and runs later.', { cause: refusal }), {
      name: 'DelayedError',
    });
  });
}

function concurrencyOf(host: { readonly worker?: { readonly concurrency?: number } }): number | undefined {
  try {
    return host.worker?.concurrency;
  } catch {
    // Nest's getter throws for a processor without a worker, as in a test.
    return undefined;
  }
}

/**
 * Whether the library must put the job back. A scheduled job comes again by itself, and its repeats would pile up. A job with `attempts` is
 * retried by BullMQ, but behind newer jobs, so it is put back only if the order matters.
 */
function mustGoBack(
  { opts, repeatJobKey, attemptsStarted = Infinity }: QueueJob,
  isOrdered: boolean,
): boolean {
  return (isOrdered || (opts?.attempts ?? 0) <= 1) && !repeatJobKey && attemptsStarted < MAX_STARTS;
}
