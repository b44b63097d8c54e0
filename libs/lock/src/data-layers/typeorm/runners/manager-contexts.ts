/** The async contexts in which other libraries keep the manager of a transaction. All private parts of `typeorm-transactional` are here. */
import { AsyncLocalStorage } from 'node:async_hooks';
import type { EventEmitter } from 'node:events';
import { afterCommit } from '../../../core/context/after-commit.js';
import { addContext } from '../../../core/context/ambient-contexts.js';
import { type AmbientContext } from '../../../core/context/ambient-contexts.js';
import { handleRegistry } from '../../../transactions/handle-registry.js';
import type { Transaction } from '../../../transactions/state/transaction.js';
import type { DataSourceRecord, ManagerContext } from '../internals/data-source-record.js';
import type { Manager, Source } from '../internals/private-members.js';

/** Where `typeorm-transactional` notes the name of a data source. It may do so after the start. */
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

/** What is used of a namespace of `cls-hooked`, the older one of its two storages. */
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

/** Finds the storage that a function reads. The package can't be imported, because it may be missing, and bundlers fail then. */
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
