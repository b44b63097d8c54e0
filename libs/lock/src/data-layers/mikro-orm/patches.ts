/**
 * Everything that `mikroOrmTransactions()` changes in MikroORM, beyond what `watch.ts` does without it. A patch is never removed.
 *
 * | where                                    | what                                | file                                |
 * | ---------------------------------------- | ----------------------------------- | ----------------------------------- |
 * | the ORM's connection and result cache    | `begin`; `get` and `set`            | `mikro-orm-layer.ts`                |
 * | the handle of each transaction           | the methods that send queries       | `knex-transaction-routing.ts`, `kysely-transaction-routing.ts`  |
 * | the entities that a call's caller has    | properties, collections and `Ref`s  | `entities/property-use-tracker.ts`             |
 * | the loader of a call's entity manager    | `populate`                          | `per-call-collections.ts`                |
 * | MikroORM's classes                       | the methods that load a relation    | below                               |
 * | the class `UnitOfWork`                   | `lock` and `commit`                 | below                               |
 *
 * `begin` shows which isolation level a transaction requests, and the cache is bypassed inside locks. The accessors show which changes a
 * locked method makes, so that a rollback undoes only those. `populate` lets a method and its caller use different `populateWhere` filters.
 *
 * No event and no collection tells with which condition a relation was loaded. So the wrappers of loads record the condition
 * (`entities/refresh/load-recorder.ts`). They change no argument and no result, and send no query.
 */
import {
  Collection,
  EntityLoader,
  EntityManager,
  Reference,
  UnitOfWork,
  WrappedEntity,
} from '@mikro-orm/core';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { recordVersionCheck } from './entities/optimistic-lock-versions.js';
import { trackCommit } from './entities/flush-tracker.js';
import { recordJoins } from './entities/refresh/join-recorder.js';
import { POPULATE_FIELD, sampleBuilder } from './private-members.js';
import {
  keepFilters,
  recordCollectionLoad,
  recordPopulate,
  recordRefresh,
  recordSchema,
  recordTargetLoad,
} from './entities/refresh/load-recorder.js';

export function watchLoads(em: EntityManager): void {
  /** `find()`, `findOne()` and `populate()`, with every strategy. */
  listen(EntityLoader.prototype, POPULATE_FIELD, (_loader, _name, entities, hint, options) =>
    recordPopulate(entities, hint, options),
  );
  /** The result of each of those, also without a relation to populate. */
  listen(EntityLoader.prototype, 'populate', (_loader, _name, entities, _hints, options) =>
    recordSchema(entities, options),
  );
  /** With the dataloader, it passes the loader by. */
  listen(Collection.prototype, 'init', recordCollectionLoad);
  /** With `store: true`, it fills the collection. */
  listen(Collection.prototype, 'matching', (collection, options: { readonly store?: boolean } | undefined) =>
    options?.store === true ? recordCollectionLoad(collection, options as never) : undefined,
  );
  /** It loads other objects, and copies from them. */
  listen(EntityManager.prototype, 'refresh', (_em, entity, options) => recordRefresh(entity, options));
  /** These two load the target of a relation, and leave no trace of their `fields` in an entity that was loaded before. */
  listen(Reference.prototype, 'load', (reference: Reference<object>, options) =>
    recordTargetLoad(reference.unwrap(), options),
  );
  listen(WrappedEntity.prototype, 'init', (wrapped: WrappedEntity<object>, options) =>
    recordTargetLoad(wrapped.toReference().unwrap(), options),
  );
  /** Earlier loads had the filters as they are before these two. */
  for (const name of ['addFilter', 'setFilterParams']) listen(EntityManager.prototype, name, keepFilters);
  /** `joinAndSelect()`. Every method of the query builder that returns entities comes here. */
  const builder = sampleBuilder(em);
  if (builder) listen(Object.getPrototypeOf(builder) as object, 'getResultList', recordJoins);
}

export function watchUnitsOfWork(): void {
  /** `em.lock()` and `findOne()` check a `lockVersion` here, without an event. */
  listen(UnitOfWork.prototype, 'lock', (_unit, entity, options) => recordVersionCheck(entity, options));
  /** A call waits for a running flush, and no event tells that a flush has failed. */
  surround(UnitOfWork.prototype, 'commit', trackCommit);
}

/** Gets the object and the arguments before the method runs. It may return a function, which gets the method's result. */
type Listener = (self: never, ...args: never[]) => ((result: never) => void) | undefined;

function listen(prototype: object, name: string, listener: Listener): void {
  surround(prototype, name, (self, run, args) => {
    const after = listener(self, ...args);
    return after === undefined ? run() : run().then((loaded) => (after(loaded), loaded));
  });
}

function surround(
  prototype: object,
  name: string,
  around: (self: never, run: () => Promise<never>, args: never[]) => unknown,
): void {
  if (!isFirstPatch(prototype, name)) return;
  wrapMethod(prototype, name, (native, args: never[], self: never) =>
    around(self, () => native(...args) as Promise<never>, args),
  );
}
