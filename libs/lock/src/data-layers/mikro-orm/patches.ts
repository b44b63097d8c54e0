/**
 * Lists the patches that `mikroOrmTransactions()` applies to MikroORM, in addition to those of `watch.ts`. A patch is never removed.
 *
 * Patches in this file, on MikroORM's classes:
 * - The methods that load a relation record their condition, because no event and no collection shows it. A locked call needs the condition
 *   to reload the relation (`entities/refresh/load-recorder.ts`). These wrappers change no argument and no result, and send no query.
 * - `lock` and `commit` of `UnitOfWork` record version checks and running flushes.
 *
 * Patches in other files:
 * - The connection's `begin` checks which isolation level a transaction requests (`mikro-orm-layer.ts`).
 * - `get` and `set` of the result cache bypass that cache inside locks (`mikro-orm-layer.ts`).
 * - The methods that send a transaction's queries let the library delay or reject those queries (`knex-transaction-routing.ts` and
 *   `kysely-transaction-routing.ts`).
 * - Entities that were loaded before a locked call report changes to their properties, collections and `Ref`s. So the call's rollback can
 *   undo only its own changes (`entities/property-use-tracker.ts`).
 * - `populate` of a locked method's entity loader lets the method use another `populateWhere` than the code that calls it
 *   (`entities/refresh/per-call-collections.ts`).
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
  /** Records each relation that `find()`, `findOne()` or `populate()` loads, with any loading strategy. */
  listen(EntityLoader.prototype, POPULATE_FIELD, (_loader, _name, entities, hint, options) =>
    recordPopulate(entities, hint, options),
  );
  /** Records the schema of the entities that `find()`, `findOne()` or `populate()` returns, even if no relation is populated. */
  listen(EntityLoader.prototype, 'populate', (_loader, _name, entities, _hints, options) =>
    recordSchema(entities, options),
  );
  /** Records the options of `Collection.init()`, which bypasses the `EntityLoader` if the dataloader is on. */
  listen(Collection.prototype, 'init', recordCollectionLoad);
  /** Records the options of `Collection.matching()` if it has `store: true`, because it then fills the collection. */
  listen(Collection.prototype, 'matching', (collection, options: { readonly store?: boolean } | undefined) =>
    options?.store === true ? recordCollectionLoad(collection, options as never) : undefined,
  );
  /**
   * Records the options of `em.refresh()`, so that a locked call can reload the entity's relations in the same way. The other patches miss
   * this load, because MikroORM loads a separate instance of the entity, and copies the values from it.
   */
  listen(EntityManager.prototype, 'refresh', (_em, entity, options) => recordRefresh(entity, options));
  /**
   * Records which `fields` are requested by `Reference.load()` and `wrap(entity).init()`, so that a locked call can repeat the query. If
   * the entity was already loaded, it may have more fields, so the request can't be read from the entity later.
   */
  listen(Reference.prototype, 'load', (reference: Reference<object>, options) =>
    recordTargetLoad(reference.unwrap(), options),
  );
  listen(WrappedEntity.prototype, 'init', (wrapped: WrappedEntity<object>, options) =>
    recordTargetLoad(wrapped.toReference().unwrap(), options),
  );
  /** Saves an entity manager's filters before they change, so that earlier queries can be repeated with the filters that they had. */
  for (const name of ['addFilter', 'setFilterParams']) listen(EntityManager.prototype, name, keepFilters);
  /** Records the `joinAndSelect()` calls of a query builder. Every method of the builder that returns entities calls `getResultList`. */
  const builder = sampleBuilder(em);
  if (builder) listen(Object.getPrototypeOf(builder) as object, 'getResultList', recordJoins);
}

export function watchUnitsOfWork(): void {
  /** Records each check of a `lockVersion`. `em.lock()` and `findOne()` make that check in `UnitOfWork.lock`, without an event. */
  listen(UnitOfWork.prototype, 'lock', (_unit, entity, options) => recordVersionCheck(entity, options));
  /** Tracks running flushes, which a locked call must wait for. `commit` is wrapped, because no event tells that a flush has failed. */
  surround(UnitOfWork.prototype, 'commit', trackCommit);
}

/**
 * A callback that runs before a patched method, with its `this` and its arguments. It may return a function, which gets the method's
 * result.
 */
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
