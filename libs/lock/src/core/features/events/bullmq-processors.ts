/**
 * Puts a BullMQ job back into its queue if its processor gets no lock. A job has one attempt by default, so a busy lock would otherwise
 * fail the job for good, although its method has not run. Waiting longer for the lock is no alternative, because that would occupy the
 * worker.
 *
 * If the worker has a concurrency of 1, the job returns to the front of the queue, so that the jobs stay in order.
 *
 * BullMQ may not be installed, so nothing is imported from it.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { LockShutdownError } from '../../../contracts/lock-error.js';
import { isTransient } from './event-waits.js';

/** The metadata key of `@Processor` from `@nestjs/bullmq`. It is set on the class, whose method `process` gets a job and its token. */
const PROCESSOR = 'bullmq:processor_metadata';

/**
 * A BullMQ job that gets no lock is put back into its queue, until it has been started this many times. With the default `waitTime`, that
 * takes about ten minutes, which is as long as an event handler waits for its lock.
 */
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
    // The job is put back only if its method has not begun, the error is temporary, and a worker made the call. A worker always passes a
    // token. Without one, the application has called `process` itself, and gets the error.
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
 * Whether a BullMQ job that got no lock must be put back into its queue.
 * - A repeating job is never put back, because it comes again by itself, and its repeats would pile up.
 * - A job with the option `attempts` is retried by BullMQ, but behind newer jobs. So it is put back only if the order of the jobs matters.
 */
function mustGoBack(
  { opts, repeatJobKey, attemptsStarted = Infinity }: QueueJob,
  isOrdered: boolean,
): boolean {
  return (isOrdered || (opts?.attempts ?? 0) <= 1) && !repeatJobKey && attemptsStarted < MAX_STARTS;
}
