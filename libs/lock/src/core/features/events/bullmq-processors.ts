/**
 * All that the library knows of BullMQ's processors, which may not be installed. A job has one attempt by default, so a refused lock
 * would fail it for good, although its method has not run. Such a job goes back to its queue. It doesn't wait as an event does,
 * because it would occupy the worker. A worker with one job at a time keeps their order, so its job returns to the front.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { LockShutdownError } from '../../../contracts/lock-error.js';
import { mayPass } from './event-waits.js';

/** `@Processor` of `@nestjs/bullmq`. It stands on the class, whose method `process` gets a job and its token. */
const PROCESSOR = 'bullmq:processor_metadata';

/** With the default `waitTime`, that is the ten minutes of an event. */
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
 * Whether a worker calls the `process` of this prototype first. An override that calls it may have done work that must not be repeated.
 *
 * @param prototype - the one whose `process` has the lock
 */
export function isProcessor(self: object, prototype: object): boolean {
  let owner = Object.getPrototypeOf(self) as object | null;
  while (owner !== null && !Object.hasOwn(owner, 'process'))
    owner = Object.getPrototypeOf(owner) as object | null;
  return owner === prototype && Reflect.hasMetadata(PROCESSOR, self.constructor);
}

/**
 * Makes the call of a processor, and puts its job back if that gets no lock.
 *
 * @param call - calls `onBegin` before the method runs
 */
export function processJob(
  host: object,
  [given, token]: readonly unknown[],
  call: (onBegin: () => void) => Promise<unknown>,
): Promise<unknown> {
  let hasBegun = false;
  return call(() => (hasBegun = true)).catch(async (refusal: Error) => {
    const job = Object(given) as QueueJob;
    const isPassing = mayPass(refusal) || refusal instanceof LockShutdownError;
    // Without a token, the caller is no worker.
    if (hasBegun || !isPassing || typeof token !== 'string') throw refusal;
    const isOrdered = job.moveToWait !== undefined && concurrencyOf(host) === 1;
    if (!mustGoBack(job, isOrdered)) throw refusal;
    const moving: Promise<unknown> = isOrdered
      ? sleep(DELAY_MS).then(() => job.moveToWait?.(token))
      : job.moveToDelayed(Date.now() + DELAY_MS, token);
    await moving.catch(() => Promise.reject(refusal));
    // BullMQ knows this error by its name.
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

/** A job with a schedule comes again by itself, and its repeats would pile up. So does one with `attempts`, but behind newer jobs. */
function mustGoBack(
  { opts, repeatJobKey, attemptsStarted = Infinity }: QueueJob,
  isOrdered: boolean,
): boolean {
  return (isOrdered || (opts?.attempts ?? 0) <= 1) && !repeatJobKey && attemptsStarted < MAX_STARTS;
}
