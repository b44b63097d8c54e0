/**
 * MikroORM's `populate` skips a collection that is loaded. So a method that finds an entity by its id would get the items that its caller
 * has chosen with `populateWhere`, and its own `populateWhere` would have no effect. In these two cases, the entity gets another
 * collection until the method ends. MikroORM has no hook for a read, so this wraps the loader of the call's own entity manager.
 */
import { Utils, type Collection, type EntityLoader, type EntityManager } from '@mikro-orm/core';
import { newCollection, write } from './entity-state.js';

/** The options with which MikroORM populates the result of a query. */
interface LoadOptions {
  readonly where?: unknown;
  readonly orderBy?: unknown;
  /** Set by `find()` and `findOne()`, and not by `populate()`. */
  readonly ignoreLazyScalarProperties?: boolean;
}

export class OwnCollections {
  /** The caller's collections by their owner, until they are set aside. */
  private readonly owned = new Map<object, Set<Collection<object>>>();
  /** Those that are set aside. */
  private readonly replaced: Collection<object>[] = [];
  private isOver = false;

  /**
   * @param whole - the loaded collections of the caller that have all their items
   * @param partial - the others
   */
  constructor(
    em: EntityManager,
    whole: Iterable<Collection<object>>,
    private readonly partial: ReadonlySet<Collection<object>>,
    quietly: (work: () => void) => void,
  ) {
    for (const each of [...whole, ...partial])
      this.owned.set(each.owner, new Set(this.owned.get(each.owner)).add(each));
    // MikroORM 6.4 has no getter for it.
    const loader = (Reflect.get(em, 'entityLoader') as EntityLoader | undefined) ?? em.getEntityLoader();
    const populate = loader.populate.bind(loader);
    loader.populate = (kind, entities, hints, options) => {
      if (!this.isOver) quietly(() => this.setAside(entities, Utils.asArray<unknown>(hints), options));
      return populate(kind, entities, hints, options);
    };
  }

  private setAside(entities: readonly object[], hints: readonly unknown[], options: LoadOptions): void {
    const fields = hints.map((hint) => (hint as { readonly field?: string }).field);
    const chosen = fields.filter((field) => names(options.where, field) || names(options.orderBy, field));
    for (const collection of entities.flatMap((entity) => [...(this.owned.get(entity) ?? [])])) {
      const { owner, property } = collection;
      const isInTheWay =
        chosen.includes(property.name) ||
        (this.partial.has(collection) && options.ignoreLazyScalarProperties === true);
      if (!isInTheWay || collection.isDirty()) continue;
      this.owned.get(owner)?.delete(collection);
      this.replaced.push(collection);
      // A joined query has made a new one already.
      if (Reflect.get(owner, property.name) === collection) newCollection(owner, property);
    }
  }

  /** Gives the entities the collections of the caller back, and returns those. They lack what the method has changed. */
  putBack(): readonly Collection<object>[] {
    this.isOver = true;
    for (const collection of this.replaced) write(collection.owner, collection.property, collection);
    return this.replaced;
  }
}

/** Whether a condition or an order has a part for a relation. */
function names(part: unknown, relation: string | undefined): boolean {
  if (Array.isArray(part)) return part.some((each) => names(each, relation));
  if (!Utils.isPlainObject<Record<string, unknown>>(part) || relation === undefined) return false;
  const own = Utils.asArray(part[relation]).filter((each) => !Utils.isEmpty(each));
  return own.length > 0 || names(part['$and'], relation) || names(part['$or'], relation);
}
