import { AsyncLocalStorage } from 'node:async_hooks';

const used = new Set<AsyncLocalStorage<unknown>>();

/**
 * Before Node 24, each new promise copies a value for every `AsyncLocalStorage` that the process has used and not disabled.
 * A worker of Jest would collect hundreds of them, from all its files, and get slower with each.
 *
 * Node's own private method is the one place that both `run()` and `enterWith()` pass. Node 24 has none, and needs none.
 */
const prototype = AsyncLocalStorage.prototype as { _enable?: (this: AsyncLocalStorage<unknown>) => void };
const enable = prototype._enable;
if (enable !== undefined) {
  prototype._enable = function () {
    used.add(this);
    enable.call(this);
  };
}

/** Disables the storages that were used since the last call. A later `run()` enables its storage again. */
export function disableAsyncStorages(): void {
  for (const storage of used) storage.disable();
  used.clear();
}
