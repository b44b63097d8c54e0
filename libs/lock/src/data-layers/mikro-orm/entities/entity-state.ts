/**
 * Reads and writes what MikroORM knows of an entity. The writes here don't propagate: MikroORM's setters and `Collection.add()` also
 * change the other side of a relation, and schedule the removal of orphans.
 */
import { isDeepStrictEqual } from 'node:util';
import { Collection, Reference, Utils, wrap, type EntityManager, type EntityProperty } from '@mikro-orm/core';

/** The values of an entity as a flush would send them, by the names of its properties. */
export type Data = Readonly<Record<string, unknown>>;

export function entitiesOf(em: EntityManager): object[] {
  return em.getUnitOfWork(false).getIdentityMap().values();
}

/** The same for all objects of one row. */
export function rowOf(entity: object): string {
  const wrapped = wrap(entity, true);
  const { _id: kind, schema = wrapped.__platform.getDefaultSchemaName() } = wrapped.__meta.root;
  return `${kind} ${wrapped.__schema ?? schema} ${String(wrapped.getSerializedPrimaryKey())}`;
}

/** Entities by {@link rowOf}. */
export function rowsOf(entities: Iterable<object>): Map<string, object> {
  return new Map(Array.from(entities, (entity) => [rowOf(entity), entity]));
}

/** Whether it has values, which a reference has not. */
export function isLoaded(entity: object): boolean {
  return wrap(entity, true).isInitialized();
}

/** Whether a flush would insert it. */
export function isNew(entity: object): boolean {
  return isLoaded(entity) && wrap(entity, true).__originalEntityData === undefined;
}

/** The properties that can have a value, without pure getters and the columns of embeddables. */
export function propertiesOf(entity: object): readonly EntityProperty[] {
  const { props } = wrap(entity, true).__meta;
  let properties = propertiesByKind.get(props);
  if (properties === undefined) {
    properties = props.filter(({ embedded, getter, setter }) => !embedded && (!getter || setter === true));
    propertiesByKind.set(props, properties);
  }
  return properties;
}

/** Each call asks several times per loaded entity. */
const propertiesByKind = new WeakMap<object, readonly EntityProperty[]>();

/** The properties that a flush compares with the row, to notice another writer. */
export function versionsOf(entity: object): readonly string[] {
  const { versionProperty, concurrencyCheckKeys } = wrap(entity, true).__meta;
  return [...(versionProperty ? [versionProperty] : []), ...concurrencyCheckKeys];
}

export function dataOf(em: EntityManager, entity: object): Data {
  return em.getComparator().prepareEntity(entity);
}

/** The values that its row had when it was last read or flushed. */
export function storedOf(entity: object): Record<string, unknown> {
  return wrap(entity, true).__originalEntityData ?? {};
}

/** The properties that the next flush would write, or else those in which `data` differs from {@link storedOf}. */
export function changesOf(em: EntityManager, entity: object, data = dataOf(em, entity)): readonly string[] {
  const meta = wrap(entity, true).__meta;
  // MikroORM 6 finds an entity by the name of its class, and 7 by the class.
  const name = (HAS_CLASS_KEYS ? meta.class : meta.className) as string;
  const keys = Object.keys(em.getComparator().diffEntities(name, storedOf(entity), data));
  return keys.map((key) => ownerOf(entity, key));
}

const HAS_CLASS_KEYS = Number.parseInt(Utils.getORMVersion(), 10) >= 7;

/** The properties in which two states of an entity differ. */
export function differences(entity: object, one: Data, other: Data): readonly string[] {
  return Object.keys({ ...one, ...other })
    .filter((key) => !isDeepStrictEqual(one[key] ?? null, other[key] ?? null))
    .map((key) => ownerOf(entity, key));
}

/** The property that a key of {@link Data} belongs to. Each column of an embeddable has a key of its own. */
export function ownerOf(entity: object, key: string): string {
  const properties: Readonly<Record<string, EntityProperty | undefined>> = wrap(entity, true).__meta
    .properties;
  const around = properties[key]?.embedded?.[0];
  return around === undefined ? key : ownerOf(entity, around);
}

/** The keys of {@link Data} that belong to a property. */
export function keysOf({ name, embeddedProps }: EntityProperty): readonly string[] {
  return embeddedProps === undefined ? [name] : [name, ...Object.values(embeddedProps).flatMap(keysOf)];
}

/** Takes the values of a property in `data` as those of the row. */
export function setStored(entity: object, property: EntityProperty, data: Data): void {
  const stored = storedOf(entity);
  for (const key of keysOf(property)) {
    if (key in data) stored[key] = data[key];
    else Reflect.deleteProperty(stored, key);
  }
}

/** The entity in the value of a relation, if it has one. */
export function targetOf(value: unknown): object | undefined {
  return Utils.isEntity(value, true) ? Reference.unwrapReference(value) : undefined;
}

/** The entities that an entity refers to, or has in its collections. */
export function neighboursOf(entity: object): readonly object[] {
  return wrap(entity, true).__meta.relations.flatMap(({ name }) => {
    const value: unknown = Reflect.get(entity, name);
    return isCollection(value) ? value.getItems(false) : (targetOf(value) ?? []);
  });
}

export function write(entity: object, { name, inversedBy, mappedBy }: EntityProperty, value: unknown): void {
  // MikroORM's accessors keep their values there.
  const hidden = wrap(entity, true).__data;
  if (name in hidden || (!isCollection(value) && (inversedBy || mappedBy))) hidden[name] = value;
  if (!Object.is(Reflect.get(entity, name), value)) Reflect.set(entity, name, value);
}

/** Lets a relation refer to an entity. */
export function pointAt(entity: object, property: EntityProperty, target: object): void {
  write(entity, property, Reference.wrapReference(target, property));
}

export function isCollection(value: unknown): value is Collection<object> {
  return value instanceof Collection;
}

/** Whether a collection was loaded with a condition. MikroORM notes that only for some, and 6.4 for none. */
export function isPartial(collection: Partial<Pick<Collection<object>, 'isPartial'>>): boolean {
  return collection.isPartial?.() === true;
}

/** The collections of an entity that are loaded. */
export function collectionsOf(entity: object): readonly Collection<object>[] {
  const values = wrap(entity, true).__meta.relations.map(({ name }): unknown => Reflect.get(entity, name));
  return values.filter(isCollection).filter((collection) => collection.isInitialized());
}

/** Gives an entity a new collection, which is not loaded. */
export function newCollection(entity: object, { name }: EntityProperty): Collection<object> {
  return Collection.create(entity, name as never, undefined, false);
}

/** @param stored - the items that the database has */
export function fill(
  collection: Collection<object>,
  items: readonly object[],
  stored: readonly object[],
  isDirty: boolean,
): void {
  const wanted = new Set(items);
  const kept = collection.getItems(false).filter((item) => wanted.has(item));
  const isInOrder = kept.every((item, index) => item === items[index]);
  for (const item of collection.getItems(false).reverse())
    if (!isInOrder || !wanted.has(item)) collection.removeWithoutPropagation(item);
  for (const item of items) collection.addWithoutPropagation(item);
  // Not `takeSnapshot()`, which also forgets the changes of the other side.
  Object.assign(collection.getSnapshot() ?? [], [...stored], { length: stored.length });
  collection.setDirty(isDirty);
}
