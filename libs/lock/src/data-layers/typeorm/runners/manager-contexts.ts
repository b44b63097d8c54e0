/**
 * Reads the async contexts in which `typeorm-transactional` and `@nestjs-cls/transactional` keep the manager of the current transaction.
 * Everything private that the library uses of `typeorm-transactional` is in this file.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import type { EventEmitter } from 'node:events';
import { afterCommit } from '../../../core/context/after-commit.js';
import { addContext, type AmbientContext } from '../../../core/context/ambient-contexts.js';
import { handleRegistry } from '../../../transactions/handle-registry.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import type { DataSourceRecord, ManagerContext } from '../internals/data-source-record.js';
import type { Manager, Source } from '../internals/private-members.js';

/** The property in which `typeorm-transactional` stores the name of a data source that is registered with it, perhaps after startup. */
const NAME_PROPERTY = '@transactional/data-source';

const NONE: readonly ManagerContext[] = [];

export function managerContextsOf(record: DataSourceRecord): readonly ManagerContext[] {
  const { dataSource } = record;
  if (NAME_PROPERTY in dataSource)
    record.transactionalContext ??= addContext(
      typeormTransactional(dataSource, String(dataSource[NAME_PROPERTY])),
    );
  if (record.hostContext === undefined && record.transactionalContext === undefined) return NONE;
  return [record.hostContext, record.transactionalContext].filter((context) => context !== undefined);
}

export function transactionOfManager(manager: object): Transaction | undefined {
  return handleRegistry.get((manager as Manager).queryRunner ?? manager)?.transaction;
}

/** The members of a `cls-hooked` namespace that are used here. `typeorm-transactional` uses either that or an `AsyncLocalStorage`. */
interface Namespace {
  get(key: string): unknown;
  set(key: string, value: unknown): void;
  runAndReturn<T>(work: () => T): T;
}

function typeormTransactional(source: Source, name: string): ManagerContext & AmbientContext {
  const storage = storageReadBy(() => source.manager);
  const key = `${NAME_PROPERTY}/${name}`;
  const namespaceOf = (): Namespace | undefined =>
    (process as { readonly namespaces?: Record<string, Namespace> }).namespaces?.['@transactional/namespace'];
  const get = (name: string): unknown =>
    (storage === undefined ? namespaceOf() : (storage.getStore() as Namespace | undefined))?.get(name);
  return {
    manager: () => get(key),
    hooksOf(manager) {
      const hooks =
        get(key) === manager ? (get('@transactional/hook') as EventEmitter | undefined) : undefined;
      if (hooks === undefined) return undefined;
      return () => {
        for (const hook of hooks.listeners('commit')) afterCommit(hook as () => unknown);
        hooks.removeAllListeners('commit');
      };
    },
    leave(work) {
      if (storage !== undefined) return storage.run(undefined, work);
      const namespace = namespaceOf();
      if (!namespace) return work();
      return namespace.runAndReturn(() => {
        namespace.set(key, null);
        return work();
      });
    },
  };
}

/**
 * Finds the `AsyncLocalStorage` that a function reads, by wrapping `getStore` during one call. The storage of `typeorm-transactional` can't
 * be imported, because that package may not be installed, and bundlers would then fail.
 */
function storageReadBy(read: () => unknown): AsyncLocalStorage<unknown> | undefined {
  const prototype: { getStore: (this: AsyncLocalStorage<unknown>) => unknown } = AsyncLocalStorage.prototype;
  const { getStore } = prototype;
  const storages: AsyncLocalStorage<unknown>[] = [];
  prototype.getStore = function () {
    storages.push(this);
    return getStore.call(this);
  };
  try {
    read();
  } finally {
    prototype.getStore = getStore;
  }
  return storages[0];
}
