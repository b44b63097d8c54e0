import { AsyncLocalStorage } from 'node:async_hooks';
import { carriers } from '../../../transactions/carriers.js';
import { addContext, type ForeignContext } from '../../../core/tree/ways-out.js';
import { warnOnce } from '../../../transactions/reports.js';
import { forgetCommitted, withoutTransactionOf, type TransactionHost } from '../../cls/patches.js';
import type { Manager, Source } from '../private-members.js';

/** A library that keeps the manager of a TypeORM transaction in an async context of its own. */
export interface ManagerContext extends ForeignContext {
  /** The manager in its context, or what stands for none. */
  manager(): unknown;
}

const hosts = new WeakMap<Source, ManagerContext>();
const marked = new WeakMap<Source, ManagerContext>();

export function librariesOf(source: Source): readonly ManagerContext[] {
  if (MARK in source && !marked.has(source))
    marked.set(source, addContext(typeormTransactional(source, String(source[MARK]))));
  return [hosts.get(source), marked.get(source)].filter((library) => library !== undefined);
}

/** `@nestjs-cls/transactional` with its adapter for TypeORM. Each transaction of the host is one of the data source. */
export function addHost(source: Source, host: TransactionHost): void {
  const library: ManagerContext = {
    manager: () => host.tx,
    leave: (work) => withoutTransactionOf(host, work),
  };
  hosts.set(source, addContext(library));
  forgetCommitted(
    host,
    () => source.manager,
    (tx) => carriers.get((tx as Manager).queryRunner ?? tx)?.transaction.isCommitted === true,
  );
}

/** Where `typeorm-transactional` notes the name of a data source. All its private parts are used below. */
const MARK = '@transactional/data-source';

/** Warns of a package that takes the manager from an async context, but lacks the mark of `typeorm-transactional`. */
export function warnOfUnknownLibrary(source: Source): void {
  if (MARK in source || Object.getOwnPropertyDescriptor(source, 'manager')?.get === undefined) return;
  warnOnce(
    source,
    'A package has replaced the manager of a data source, and it is no version of typeorm-transactional that nestjs-distributed-lock ' +
      "knows. outsideLocks() and afterCommit() can't leave its transactions, so their queries may still run in one.",
  );
}

/** What is used of a namespace of `cls-hooked`, the older one of its two storages. */
interface Namespace {
  get(key: string): unknown;
  set(key: string, value: unknown): void;
  runAndReturn<T>(work: () => T): T;
}

function typeormTransactional(source: Source, name: string): ManagerContext {
  const storage = storageReadBy(() => source.manager);
  const key = `${MARK}/${name}`;
  const namespaceOf = (): Namespace | undefined =>
    (process as { readonly namespaces?: Record<string, Namespace> }).namespaces?.['@transactional/namespace'];
  return {
    manager: () =>
      (storage === undefined ? namespaceOf() : (storage.getStore() as Namespace | undefined))?.get(key),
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

/** The package can't be imported, because it may be missing, and bundlers fail then. */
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
