/**
 * Reads again, after the fence, what the caller of a locked method has loaded. It reads into an empty entity manager and copies from
 * there, because MikroORM's own `refresh` discards changes that are not flushed yet.
 */
import {
  DriverException,
  EventType,
  FlushMode,
  Utils,
  wrap,
  type Collection,
  type EntityManager,
  type EntityProperty,
} from '@mikro-orm/core';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import {
  collectionsOf,
  dataOf,
  differences,
  entitiesOf,
  fill,
  isCollection,
  isLoaded,
  isNew,
  isPartial,
  propertiesOf,
  rowOf,
  rowsOf,
  targetOf,
  versionsOf,
  type Data,
} from './entity-state.js';
import { isUnloadedRef, Merge } from './merge.js';
import { SavedProperty } from './saved-entity.js';

export class Refresh {
  /** The entities whose rows were deleted. */
  readonly gone = new Set<object>();
  /** The collections that it has read again with all their items. */
  readonly whole = new Set<Collection<object>>();
  /** The collections that the caller has loaded with a condition, as far as that shows. They gain no items. */
  readonly partial = new Set<Collection<object>>();
  /** The items that other collections have gained, by entity and property, until the method uses the collection. */
  private readonly gains = new Map<object, Map<string, ReadonlySet<object>>>();
  /** The entities that the active filters leave out. */
  private readonly hidden = new Set<object>();
  /** The entities whose rows another writer has changed. */
  private readonly overtaken = new Set<object>();
  /** What the method must not change, with the values of the last flush: whole entities, or the named properties. */
  private readonly frozen = new Map<object, { readonly names?: readonly string[]; data: Data }>();
  /** The versions before and after the refresh. */
  private readonly versions: (readonly [SavedProperty, SavedProperty])[] = [];
  private readonly reader: EntityManager;
  private hasFilters = true;

  /** @param em - that of the call, with the entities of its caller */
  constructor(
    private readonly em: EntityManager,
    private readonly isRemoved: (entity: object) => boolean,
  ) {
    this.reader = em.fork({ keepTransactionContext: true, flushMode: FlushMode.COMMIT });
  }

  /** @param quietly - runs the changes of the entities */
  async run(all: readonly object[], quietly: <T>(work: () => T) => T): Promise<void> {
    const kinds = groupBy(
      all.filter((entity) => isLoaded(entity) && !isNew(entity)),
      (entity) => `${wrap(entity, true).__meta._id} ${wrap(entity, true).__schema}`,
    );
    // Those with collections come first, because their items then need no query of their own.
    const sorted = kinds.sort((one, other) => Number(other.some(hasHints)) - Number(one.some(hasHints)));
    for (const entities of sorted) await this.read(entities);
    const related = quietly(() => this.merge(kinds.flat()));
    await this.loadRelations(related);
    const events = this.em.getEventManager();
    for (const entity of this.overtaken) {
      const meta = wrap(entity, true).__meta;
      await events.dispatchEvent(EventType.onLoad, { entity, meta, em: this.em });
    }
  }

  /** Reads entities of one class and schema: one query, and one per kind of collection or lazy property. */
  private async read(entities: readonly object[]): Promise<void> {
    const { __meta: meta, __schema: schema } = wrap(entities[0], true);
    const options = { schema, disableIdentityMap: false };
    const twins = rowsOf(this.reader.getUnitOfWork(false).getIdentityMap().getStore(meta.root).values());
    const missing = (): object[] => entities.filter((each) => !isLoadedTwin(twins.get(rowOf(each))));
    const find = async (filters?: false): Promise<void> => {
      if (missing().length === 0) return;
      const found = await this.reader.find(meta.class, missing(), { ...options, filters });
      for (const twin of found) twins.set(rowOf(twin), twin);
    };
    await this.withFilters(find);
    for (const entity of missing()) this.hidden.add(entity);
    await find(false);
    const wishes = entities.flatMap((entity) => {
      const twin = twins.get(rowOf(entity));
      return isLoadedTwin(twin) ? hintsOf(entity).map((hint) => ({ hint, twin })) : [];
    });
    for (const group of groupBy(wishes, ({ hint }) => hint)) {
      const [owners, hints] = [group.map(({ twin }) => twin), [group[0].hint as never]];
      await this.withFilters((filters) => this.reader.populate(owners, hints, { schema, filters }));
    }
  }

  /** A filter throws without its arguments, which the caller may pass to each query. */
  private async withFilters(read: (filters?: false) => Promise<unknown>): Promise<void> {
    try {
      await read();
    } catch (error) {
      if (error instanceof DriverException) throw error;
      this.hasFilters = false;
      await read(false);
    }
  }

  /** @returns the entities that refer to other entities than before, each with the names of those relations that were loaded. */
  private merge(entities: readonly object[]): Map<object, string[]> {
    const merge = new Merge(this.em, this.isRemoved);
    const twins = rowsOf(entitiesOf(this.reader));
    const related = new Map<object, string[]>();
    for (const entity of entities) if (!isLoadedTwin(twins.get(rowOf(entity)))) this.forget(entity);
    const adopted = new Set(merge.adopt(twins.values()));
    for (const entity of adopted) merge.relate(entity);
    const pairs = [...twins.values()]
      .filter((twin) => !adopted.has(twin) && isLoaded(twin) && !isNew(merge.ownOf(twin)))
      .map((twin) => [merge.ownOf(twin), twin] as const);
    for (const [own, twin] of pairs) {
      const relations = this.takeValues(merge, own, twin);
      if (relations.length > 0) related.set(own, relations);
    }
    for (const [own, twin] of pairs) {
      for (const collection of collectionsOf(own)) {
        this.takeItems(merge, collection, Reflect.get(twin, collection.property.name) as Collection<object>);
        if (this.gains.has(own)) related.set(own, related.get(own) ?? []);
      }
    }
    return related;
  }

  /** A row that is gone reads as null, and a change to it is refused. */
  private forget(entity: object): void {
    const unit = this.em.getUnitOfWork(false);
    unit.getIdentityMap().delete(entity);
    unit.getPersistStack().delete(entity);
    this.gone.add(entity);
    this.hidden.delete(entity);
    this.frozen.set(entity, { data: dataOf(this.em, entity) });
  }

  /** @returns the relations that had a loaded entity, and may have another now. */
  private takeValues(merge: Merge, own: object, twin: object): string[] {
    const wrapped = wrap(own, true);
    // A read by id then asks the database, which applies the filters.
    if (this.hidden.has(own)) wrapped.__loadedProperties.delete(wrapped.__meta.primaryKeys[0]);
    const news = merge.newsOf(own, twin).filter((each) => !isLoaded(own) || isWanted(own, twin, each));
    if (news.length === 0 && isLoaded(own)) return [];
    const changes = merge.changesOf(own);
    const versions = news.filter(({ name }) => isLoaded(own) && versionsOf(own).includes(name));
    const clashes = news.filter(({ name }) => changes.includes(name)).map(({ name }) => name);
    const relations = news.filter(({ name }) => isLoadedTwin(targetOf(Reflect.get(own, name)) ?? own));
    if (isLoaded(own)) this.overtaken.add(own);
    if (clashes.length > 0) this.frozen.set(own, { names: clashes, data: dataOf(this.em, own) });
    const before = versions.map((property) => new SavedProperty(own, property));
    // With its old version, the flush of the caller's changes fails as it must.
    merge.takeValues(own, twin, changes.length > 0 ? news.filter((each) => !versions.includes(each)) : news);
    for (const old of before) this.versions.push([old, new SavedProperty(own, old.property)]);
    return relations.filter(({ name }) => targetOf(Reflect.get(own, name))).map(({ name }) => name);
  }

  private takeItems(merge: Merge, collection: Collection<object>, twin: Collection<object>): void {
    if (!twin.isInitialized()) return;
    const known = new Set([...(collection.getSnapshot() ?? []), ...collection.getItems(false)]);
    const stored = twin.getItems(false).map((item) => merge.ownOf(item));
    // The filters left these out before, too. So the caller has loaded them on purpose.
    const unfiltered = [...known].filter((item) => this.hidden.has(item) && !this.overtaken.has(item));
    const { owner, property } = collection;
    const { name, orderBy } = property;
    const isChosen = !this.hasFilters || (isPartial(collection) && Utils.isEmpty(property.where));
    const gains = new Set(isChosen ? [] : stored.filter((item) => !known.has(item)));
    const items = stored.filter((item) => known.has(item) || gains.has(item));
    const mayMove = items.some((item) => gains.has(item) || this.overtaken.has(item));
    merge.takeItems(collection, [...items, ...unfiltered], mayMove && orderBy !== undefined);
    (isChosen || unfiltered.length > 0 ? this.partial : this.whole).add(collection);
    if (gains.size > 0) this.gains.set(owner, new Map(this.gains.get(owner)).set(name, gains));
  }

  /** Loads as much of the new neighbours of entities as the caller had asked for with `populate`. */
  private async loadRelations(related: ReadonlyMap<object, readonly string[]>): Promise<void> {
    const wishes = [...related].map(([entity, names]) => {
      const { __meta: meta, __serializationContext: context } = wrap(entity, true);
      const hints = [...(context.populate ?? []), ...names.map((field) => ({ field }))];
      return { entity, context, asked: { ...context }, hints, kind: `${meta._id} ${JSON.stringify(hints)}` };
    });
    for (const group of groupBy(wishes, ({ kind }) => kind)) {
      const [entities, hints] = [group.map(({ entity }) => entity), Utils.copy(group[0].hints) as never];
      await this.withFilters((filters) => this.em.populate(entities, hints, { filters }));
    }
    // `toJSON()` shows what it has shown before.
    for (const { context, asked } of wishes)
      Object.assign(context, { populate: undefined, fields: undefined }, asked);
  }

  /** @throws {LockConfigurationError} the method has changed a value that the refresh could not bring up to date. */
  check(): void {
    for (const [entity, { names, data }] of this.frozen) {
      const name = differences(entity, data, dataOf(this.em, entity)).find(
        (each) => names?.includes(each) ?? true,
      );
      if (name === undefined) continue;
      const label = `${wrap(entity, true).__meta.className}.${name}`;
      throw new LockConfigurationError(
        names === undefined
          ? `The locked method has changed ${label}, but that row was deleted before the lock, so nothing was stored. ` +
              'Read the entity by its id inside the method, and handle a missing one.'
          : `${label} was changed before the lock without a flush, by another writer, and by the locked method. An update would be ` +
              'lost, so nothing was stored. Make the first change inside the locked method, too.',
      );
    }
  }

  noteUse(entity: object, name: string): void {
    this.gains.get(entity)?.delete(name);
  }

  /** What a flush itself has changed is no change of the method. */
  flushed(): void {
    for (const [entity, frozen] of this.frozen) frozen.data = dataOf(this.em, entity);
  }

  /**
   * After the commit, takes back what would harm the caller. A new version would defeat its optimistic lock, unless the call has
   * written the row. New items may be those that its `populateWhere` left out, unless the method has used the collection.
   */
  end(): void {
    for (const [old, read] of this.versions) if (!read.hasChanged) old.restore();
    for (const entity of this.hidden)
      wrap(entity, true).__loadedProperties.add(wrap(entity, true).__meta.primaryKeys[0]);
    for (const [entity, ofEntity] of this.gains) {
      for (const [name, gains] of ofEntity) {
        const collection = Reflect.get(entity, name) as Collection<object>;
        const without = (items: readonly object[] = []): object[] => items.filter((item) => !gains.has(item));
        fill(
          collection,
          without(collection.getItems(false)),
          without(collection.getSnapshot()),
          collection.isDirty(),
        );
      }
    }
  }
}

function isLoadedTwin(entity: object | undefined): entity is object {
  return entity !== undefined && isLoaded(entity);
}

/** Whether the caller has asked for a property. An entity that it has created lacks those that were left empty. */
function isWanted(own: object, twin: object, { name, lazy }: EntityProperty): boolean {
  const { __loadedProperties: loaded, __serializationContext: context } = wrap(own, true);
  const value: unknown = Reflect.get(own, name);
  if (value !== undefined) return !isUnloadedRef(value);
  const isLeftOut =
    lazy === true || context.exclude?.includes(name) === true || context.fields?.has('*') === false;
  return (loaded.has(name) || !isLeftOut) && Reflect.get(twin, name) !== null;
}

/** What `populate` must name to load the collections and lazy properties that an entity has. */
function hintsOf(entity: object): readonly string[] {
  const isRead = ({ name, lazy }: EntityProperty): boolean => {
    const value: unknown = lazy === true ? Reflect.get(entity, name) : undefined;
    return value !== undefined && !isUnloadedRef(value) && !isCollection(value);
  };
  return [
    ...propertiesOf(entity).flatMap((property) => (isRead(property) ? [property.name] : [])),
    ...collectionsOf(entity).map((each) => each.property.name + (each.isInitialized(true) ? '' : ':ref')),
  ];
}

function hasHints(entity: object): boolean {
  return hintsOf(entity).length > 0;
}

function groupBy<T>(items: readonly T[], keyOf: (item: T) => string): T[][] {
  const groups = new Map<string, T[]>();
  for (const item of items) {
    const key = keyOf(item);
    if (groups.get(key)?.push(item) === undefined) groups.set(key, [item]);
  }
  return [...groups.values()];
}
