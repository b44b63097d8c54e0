/**
 * Runs work in no async context. Node has no function for that, and a snapshot would keep the context of the code that made it,
 * which may be a request that loads a module. So two things are done:
 *
 * - `AsyncLocalStorage` keeps its stores in properties of the running `AsyncResource`. The work gets one without them.
 * - Libraries with hooks of their own, such as `cls-hooked`, follow promises. The work starts from a loop that no call has begun.
 */
import { AsyncLocalStorage, AsyncResource } from 'node:async_hooks';

const jobs: (() => void)[] = [];
let wake: () => void;

void emptyResource().runInAsyncScope(async () => {
  for (;;) {
    await new Promise<void>((resolve) => (wake = resolve));
    // A resource per job, because `enterWith` changes it.
    while (jobs.length > 0) for (const job of jobs.splice(0)) emptyResource().runInAsyncScope(job);
  }
});

/** Starts a job in a later microtask. It must not throw. */
export function startInEmptyContext(job: () => void): void {
  jobs.push(job);
  wake();
}

/** Whether this runtime keeps its contexts where Node 26 does. */
export function canEmptyContext(): boolean {
  const storage = new AsyncLocalStorage<true>();
  const isEmpty = storage.run(true, () => emptyResource().runInAsyncScope(() => !storage.getStore()));
  storage.disable();
  return isEmpty;
}

function emptyResource(): AsyncResource {
  const resource = new AsyncResource('DistributedLockBatch');
  for (const key of Object.getOwnPropertySymbols(resource)) {
    if (key.description?.includes('async_id') !== true) Reflect.set(resource, key, undefined);
  }
  return resource;
}
