/**
 * Runs work outside every async context, so that a batch or a timer of the library doesn't inherit the tenant or transaction of one
 * request. Node has no function for that. `AsyncLocalStorage.snapshot()` would keep the context of the code that took the snapshot, which
 * may be a request that loads a module. So this file does two things:
 *
 * - `AsyncLocalStorage` keeps its stores in properties of the running `AsyncResource`, so the work runs in a resource without those
 *   properties.
 * - Libraries with async hooks of their own, such as `cls-hooked`, follow promises. So the work starts from a loop that no request has
 *   begun.
 */
import { AsyncLocalStorage, AsyncResource } from 'node:async_hooks';

const jobs: (() => void)[] = [];
let wake: () => void;

void emptyResource().runInAsyncScope(async () => {
  for (;;) {
    await new Promise<void>((resolve) => (wake = resolve));
    // Each job gets a new resource, because a job that calls `enterWith()` changes its resource.
    while (jobs.length > 0) for (const job of jobs.splice(0)) emptyResource().runInAsyncScope(job);
  }
});

/** Starts a job in a later microtask, outside every async context. The job must not throw. */
export function startInEmptyContext(job: () => void): void {
  jobs.push(job);
  wake();
}

/** Whether {@link startInEmptyContext} works here. It relies on private symbols of Node 26, which another runtime or version may lack. */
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
