/**
 * Merges two entity instances that represent the same database row. Values and collection items are copied into the instance that an entity
 * manager manages. That instance keeps its changes that are not flushed yet.
 */
import { isDeepStrictEqual } from 'node:util';
import {
  ScalarReference,
  Utils,
  type Collection,
  type EntityManager,
  type EntityProperty,
} from '@mikro-orm/core';
import { loadedNamesOf, metaOf, setLoaded, tableOf } from '../private-members.js';
import {
  changedKeysOf,
  changesOf,
  dataOf,
  entitiesOf,
  fillCollection,
  isCollection,
  isInline,
  isLoaded,
  isNew,
  keysOf,
  newCollection,
  setRelationTarget,
  propertiesOf,
  rowKeyOf,
  byRowKey,
  setStored,
  storedValuesOf,
  targetKeysOf,
  targetOf,
  targetsOf,
  writeProperty,
} from './entity-state.js';

/**
 * Merges newly loaded values into the entities of one entity manager. In this class, `own` is the instance that the entity manager has for
 * a row, and `twin` is another instance for the same row.
 */
export class EntityMerger {
  private known: Map<unknown, object> | undefined;
  private readonly changes = new Map<object, readonly string[]>();

  /**
   * Creates a merger that copies newly loaded values into the entities of `em`.
   *
   * @param isRemoved - tells whether the next flush would delete an entity
   */
  constructor(
    private readonly em: EntityManager,
    private readonly isRemoved: (entity: object) => boolean,
  ) {}

  /**
   * The entity manager's entities, by the primary or unique keys of their rows. The map is built on first use, because most locked calls
   * never load a row that needs merging.
   */
  private get rows(): Map<unknown, object> {
    return (this.known ??= new Map(
      entitiesOf(this.em).flatMap((own) => namesOf(own).map((name) => [name, own])),
    ));
  }

  ownOf(entity: object): object {
    return this.rows.get(namesOf(entity)[0]) ?? entity;
  }

  /** Adds those entities to the entity manager for whose rows it has no object yet, and returns them. */
  adopt(entities: Iterable<object>): readonly object[] {
    const unit = this.em.getUnitOfWork(false);
    const adopted = [...byRowKey(entities).values()].filter((entity) => !this.rows.has(namesOf(entity)[0]));
    for (const entity of adopted) {
      for (const name of namesOf(entity)) this.rows.set(name, entity);
      unit.merge(entity, new Set([entity]));
      if (targetKeysOf(entity).length > 0) unit.getIdentityMap().store(entity);
    }
    return adopted;
  }

  /** Makes an entity's relations point at the instances that this entity manager has, instead of duplicate instances of the same rows. */
  relate(entity: object): void {
    const ownOf = (each: object): object => this.ownOf(each);
    for (const property of propertiesOf(entity)) {
      const value: unknown = Reflect.get(entity, property.name);
      const target = targetOf(value);
      if (property.embeddable !== undefined) this.relateEmbedded(value);
      if (target !== undefined && ownOf(target) !== target)
        setRelationTarget(entity, property, ownOf(target));
      if (!isCollection(value)) continue;
      fillCollection(
        value,
        value.getItems(false).map(ownOf),
        (value.getSnapshot() ?? []).map(ownOf),
        value.isDirty(),
      );
    }
  }

  private relateEmbedded(value: unknown): void {
    for (const each of Utils.asArray(value ?? []).filter((item) => item && metaOf(item))) {
      this.adopt(propertiesOf(each).flatMap(({ name }) => targetsOf(each, name)));
      this.relate(each);
    }
  }

  /** Returns the names of an entity's properties that the next flush would write. */
  changesOf(own: object): readonly string[] {
    const refersToNew = ({ name }: EntityProperty): boolean => {
      const target = targetOf(Reflect.get(own, name));
      return target !== undefined && isNew(target);
    };
    return this.changes.getOrInsertComputed(own, () => [
      ...changesOf(this.em, own),
      ...propertiesOf(own).flatMap((property) => (refersToNew(property) ? [property.name] : [])),
    ]);
  }

  /**
   * Returns the properties that have changed in the database since the entity `own` was loaded. `twin` is a newly loaded instance of the
   * same row. Collections are left out.
   */
  newsOf(own: object, twin: object): readonly EntityProperty[] {
    const [meta, loaded] = [metaOf(twin), loadedNamesOf(twin)];
    const compared = changesOf(this.em, own, dataOf(this.em, twin));
    return propertiesOf(twin).filter((property) => {
      const { name, primary, persist, embeddable } = property;
      const [mine, theirs] = [Reflect.get(own, name) as unknown, Reflect.get(twin, name) as unknown];
      const isRead = keysOf(property).some((key) => loaded.has(key));
      if (primary || isCollection(theirs) || isUnloadedRef(theirs)) return false;
      if (!isRead && (theirs === undefined || persist === false)) return false;
      if (mine === undefined || isUnloadedRef(mine)) return theirs !== undefined;
      if (embeddable !== undefined || meta.comparableProps.some((each) => each.name === name))
        return compared.includes(name);
      const target = targetOf(theirs);
      return target === undefined ? !isDeepStrictEqual(mine, theirs) : this.ownOf(target) !== targetOf(mine);
    });
  }

  /**
   * Copies the given properties from `twin` into `own`, which are two entity instances for the same row. Unflushed changes of `own` are
   * kept. If `own` was only a reference, it becomes a loaded entity.
   */
  takeValues(own: object, twin: object, properties: readonly EntityProperty[]): void {
    const changes = this.changesOf(own);
    if (!isLoaded(own)) load(own, twin);
    for (const property of properties) {
      const { name, mappedBy } = property;
      const [mine, theirs] = [Reflect.get(own, name) as unknown, Reflect.get(twin, name) as unknown];
      const target = targetOf(theirs) && this.ownOf(targetOf(theirs) as object);
      const isMoved = (other?: object): boolean => other !== undefined && this.isMoved(other, mappedBy);
      if (mappedBy && (isMoved(target) || isMoved(targetOf(mine)))) continue;
      if (changes.includes(name) && !(isInline(property) && mine && theirs)) continue;
      if (changes.includes(name))
        carryOver(property, mine as object, theirs as object, changedKeysOf(this.em, own));
      if (property.embeddable !== undefined) this.relateEmbedded(theirs);
      if (target !== undefined) setRelationTarget(own, property, target);
      else if (theirs instanceof ScalarReference)
        writeProperty(own, property, scalarRefOf(own, name, theirs.unwrap()));
      else writeProperty(own, property, theirs);
      setStored(own, property, storedValuesOf(twin));
      for (const key of keysOf(property)) if (loadedNamesOf(twin).has(key)) loadedNamesOf(own).add(key);
      // `twin` and `own` are two instances for the same row, and `own` is the one that the entity manager has. In a one-to-one relation,
      // `target` may still point back at `twin`. `relate` makes it point at `own`.
      if (target !== undefined && !isLoaded(target)) this.relate(target);
    }
  }

  /**
   * Gives a collection the items that the database has, and keeps the additions and removals that are not flushed yet.
   *
   * @param stored - the items that the database has, as this entity manager's own objects
   * @param isOrdered - if true, the collection takes the order of `stored`. Otherwise it keeps its order, and new items come last.
   */
  takeItems(collection: Collection<object>, stored: readonly object[], isOrdered = false): void {
    const { mappedBy, kind } = collection.property;
    const snapshot = collection.getSnapshot();
    // A collection has no snapshot if the application has called `set()` on it without loading it. Such a collection is left alone, because
    // the next flush replaces all stored items anyway.
    if (snapshot === undefined) return;
    const [items, before, after] = [collection.getItems(false), snapshot, stored].map(
      (each) => new Set(each),
    );
    // Whether an item was added or removed without a flush yet. Normally, the collection's snapshot shows that. For one-to-many, MikroORM
    // doesn't keep the snapshot up to date, so the item's many-to-one property is checked instead.
    const isChanged = (item: object): boolean =>
      this.isRemoved(item) ||
      (String(kind) === '1:m' ? this.isMoved(item, mappedBy) : items.has(item) !== before.has(item));
    const all = new Set(isOrdered ? [...after, ...items] : [...items, ...after]);
    const wanted = [...all].filter((item) => (isChanged(item) ? items : after).has(item));
    fillCollection(collection, wanted, stored, collection.isDirty());
  }

  private isMoved(item: object, relation: string): boolean {
    return isNew(item) || this.changesOf(item).includes(relation);
  }
}

/**
 * Returns all keys that identify an entity's row: the primary key first, and then the unique properties that relations use as their
 * `targetKey`.
 */
function namesOf(entity: object): readonly unknown[] {
  const keys = targetKeysOf(entity).filter((key) => Reflect.get(entity, key) !== undefined);
  const [row, others] = [
    rowKeyOf(entity),
    keys.map((key) => `${tableOf(entity)}[${key}] ${String(Reflect.get(entity, key))}`),
  ];
  return row === entity ? [...others, row] : [row, ...others];
}

/** When an embeddable object is replaced with a newly loaded one, this copies the unflushed changes from the old object to the new one. */
function carryOver(
  { embeddedProps }: EntityProperty,
  from: object,
  to: object,
  changed: readonly string[],
): void {
  for (const [name, part] of Object.entries(embeddedProps)) {
    const [mine, theirs] = [from, to].map((each): unknown => Reflect.get(each, name));
    if (isInline(part) && mine && theirs) carryOver(part, mine, theirs, changed);
    else if (keysOf(part).some((key) => changed.includes(key))) Reflect.set(to, name, mine);
  }
}

/**
 * Turns `own`, an unloaded reference, into a loaded entity. It takes the class and the snapshot from `twin`, a loaded instance for the same
 * row. The column values are copied later.
 */
function load(own: object, twin: object): void {
  // Gives `own` the class of the loaded `twin`. With entity inheritance, MikroORM may have created the reference `own` with the base class.
  Object.setPrototypeOf(own, Object.getPrototypeOf(twin) as object);
  setLoaded(own, { ...storedValuesOf(twin), ...storedValuesOf(own) });
  for (const key of loadedNamesOf(twin)) loadedNamesOf(own).add(key);
  for (const property of propertiesOf(twin)) {
    const [mine, theirs] = [own, twin].map((each): unknown => Reflect.get(each, property.name));
    if (mine !== undefined) continue;
    if (isCollection(theirs)) newCollection(own, property);
    else if (isUnloadedRef(theirs)) writeProperty(own, property, scalarRefOf(own, property.name));
  }
  // A hook such as `onLoad` may have added properties to `twin` that are not in the entity's mapping. Those are copied to `own` too.
  const known = metaOf(own).properties;
  for (const key of Object.keys(twin))
    if (!(key in known || key in own)) Reflect.set(own, key, Reflect.get(twin, key));
}

function isUnloadedRef(value: unknown): boolean {
  return value instanceof ScalarReference && !value.isInitialized();
}

/**
 * Returns the `Ref` for a scalar property, with the value if one is given. An existing `Ref` is reused, because the application may hold
 * it.
 */
function scalarRefOf(entity: object, name: string, ...value: [] | [unknown]): ScalarReference<unknown> {
  const old: unknown = Reflect.get(entity, name);
  const ref = old instanceof ScalarReference ? old : new ScalarReference();
  ref.bind(entity, name as never);
  if (value.length === 1) ref.set(value[0]);
  return ref;
}
