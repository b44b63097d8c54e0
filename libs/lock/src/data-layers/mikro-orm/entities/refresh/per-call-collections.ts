/**
 * Lets a locked method and its caller populate the same collection with different `populateWhere` conditions. The two share their entities,
 * and MikroORM never populates a loaded collection again. So the method would get the caller's items, whatever its own condition.
 *
 * To prevent that, the entity gets a fresh collection until the method ends. This happens if the method's query has a condition or an order
 * for the collection, or if the caller has loaded only some items. MikroORM has no hook before a read, so this wraps the entity loader of
 * the method's entity manager.
 */
import { Utils, type Collection, type EntityManager } from '@mikro-orm/core';
import { loaderOf } from '../../private-members.js';
import { isPartial, newCollection, writeProperty } from '../entity-state.js';
import { partFor } from './load-recorder.js';

/** The options with which MikroORM populates the result of a query. */
interface LoadOptions {
  readonly where?: unknown;
  readonly orderBy?: unknown;
  /** Used only to tell which method is populating: MikroORM sets this flag in `find()` and `findOne()`, but not in `em.populate()`. */
  readonly ignoreLazyScalarProperties?: boolean;
}

export class OwnCollections {
  /** The caller's loaded collections that are still in place, by the entity that owns them. */
  private readonly owned = new Map<object, Set<Collection<object>>>();
  /** The caller's collections that are replaced with new ones until the locked method ends. */
  private readonly replaced: Collection<object>[] = [];
  private isOver = false;

  /**
   * Wraps `populate` in the entity loader of the locked method, so that a query of the method can get a fresh collection in place of one
   * that was loaded before the lock.
   *
   * @param isChosen - for each collection that was loaded before the lock, whether it has only some of its items, as after `populateWhere`
   */
  constructor(
    em: EntityManager,
    private readonly isChosen: ReadonlyMap<Collection<object>, boolean>,
    quietly: (work: () => void) => void,
  ) {
    for (const each of isChosen.keys())
      this.owned.set(each.owner, new Set(this.owned.get(each.owner)).add(each));
    const loader = loaderOf(em);
    const populate = loader.populate.bind(loader);
    loader.populate = (kind, entities, hints, options) => {
      if (!this.isOver) quietly(() => this.setAside(entities, Utils.asArray<unknown>(hints), options));
      return populate(kind, entities, hints, options);
    };
  }

  private setAside(entities: readonly object[], hints: readonly unknown[], options: LoadOptions): void {
    const fields = hints.map((hint) => (hint as { readonly field?: string }).field ?? '');
    const chosen = fields.filter((field) => partFor([options.where, options.orderBy], field));
    for (const collection of entities.flatMap((entity) => [...(this.owned.get(entity) ?? [])])) {
      const { owner, property } = collection;
      const isWanted =
        options.ignoreLazyScalarProperties === true &&
        (fields.includes(property.name) || isPartial(collection));
      const isInTheWay =
        chosen.includes(property.name) || (isWanted && this.isChosen.get(collection) === true);
      if (!isInTheWay || collection.isDirty()) continue;
      this.owned.get(owner)?.delete(collection);
      this.replaced.push(collection);
      // Gives the entity a new, unloaded collection, unless a joined query has already done so.
      if (Reflect.get(owner, property.name) === collection) newCollection(owner, property);
    }
  }

  /**
   * While the locked method ran, some collections were replaced with fresh ones, so that the method could use its own `populateWhere`. This
   * puts the original collections back, and returns them. They still lack the method's changes.
   */
  putBack(): readonly Collection<object>[] {
    this.isOver = true;
    for (const collection of this.replaced) writeProperty(collection.owner, collection.property, collection);
    return this.replaced;
  }
}
