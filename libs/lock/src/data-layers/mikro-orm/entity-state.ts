/** Reads and changes what MikroORM knows of an entity. Two entity managers have two objects for the same row. */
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
  const { className, schema } = wrapped.__meta.root;
  return JSON.stringify([className, wrapped.__schema ?? schema, wrapped.getSerializedPrimaryKey()]);
}

/** The entities of an entity manager, by {@link rowOf}. */
export function rowsOf(em: EntityManager): ReadonlyMap<string, object> {
  return new Map(entitiesOf(em).map((entity) => [rowOf(entity), entity]));
}

export function dataOf(em: EntityManager, entity: object): Data {
  return em.getComparator().prepareEntity(entity);
}

/** The properties that the next flush would write, or else those in which `data` differs from what the entity has read. */
export function changesOf(em: EntityManager, entity: object, data = dataOf(em, entity)): readonly string[] {
  const { __meta: meta, __originalEntityData: original } = wrap(entity, true);
  // MikroORM 6 finds an entity by the name of its class, and 7 by the class.
  const name = (HAS_CLASS_KEYS ? meta.class : meta.className) as string;
  const changes = original && em.getComparator().diffEntities(name, original, data);
  return ownersOf(entity, Object.keys(changes ?? {}));
}

const HAS_CLASS_KEYS = Number.parseInt(Utils.getORMVersion(), 10) >= 7;

/** The properties in which two states of an entity differ. */
export function differences(entity: object, one: Data, other: Data): readonly string[] {
  const keys = Object.keys({ ...one, ...other }).filter(
    (key) => !isDeepStrictEqual(one[key] ?? null, other[key] ?? null),
  );
  return ownersOf(entity, keys);
}

/** The properties that these keys of its {@link Data} belong to. */
export function ownersOf(entity: object, keys: readonly string[]): readonly string[] {
  return keys.map((key) => ownerOf(entity, key));
}

/** The column of an embeddable has a property of its own, which stands for a part of the real one. */
function ownerOf(entity: object, key: string): string {
  const around = propertiesOf(entity)[key]?.embedded?.[0];
  return around === undefined ? key : ownerOf(entity, around);
}

function propertiesOf(entity: object): Readonly<Record<string, EntityProperty | undefined>> {
  return wrap(entity, true).__meta.properties;
}

/** The properties that an entity has a value for, without its collections and getters. */
export function loadedOf(entity: object): readonly string[] {
  const isLoaded = ({ name, embedded, getter, setter, kind }: EntityProperty): boolean =>
    !embedded &&
    (!getter || setter === true) &&
    !TO_MANY.includes(kind) &&
    Reflect.get(entity, name) !== undefined;
  return wrap(entity, true)
    .__meta.props.filter(isLoaded)
    .map(({ name }) => name);
}

const TO_MANY: readonly unknown[] = ['1:m', 'm:n'];

export function collectionsOf(entity: object): readonly Collection<object>[] {
  const values = wrap(entity, true).__meta.relations.map(({ name }): unknown => Reflect.get(entity, name));
  return values.filter(
    (value) => value instanceof Collection && value.isInitialized(),
  ) as Collection<object>[];
}

/** Takes the present values of these properties as stored, so that no flush writes them. */
export function markStored(em: EntityManager, entity: object, names: readonly string[]): void {
  const original = (wrap(entity, true).__originalEntityData ?? {}) as Record<string, unknown>;
  const data = dataOf(em, entity);
  for (const key of Object.keys({ ...original, ...data }))
    if (names.includes(ownerOf(entity, key))) original[key] = data[key];
}

/** The entity that a property refers to, if it is a relation. */
export function targetOf(entity: object, name: string): object | undefined {
  const value: unknown = Reflect.get(entity, name);
  const isRelation = wrap(entity, true).__meta.relations.some((relation) => relation.name === name);
  return isRelation && Utils.isEntity(value, true) ? Reference.unwrapReference(value) : undefined;
}

/** Lets a relation refer to an entity. Not through its setter, which would delete the old one as an orphan. */
export function pointAt(entity: object, name: string, target: object | null | undefined): void {
  const { __data: hidden, __meta: meta } = wrap(entity, true);
  const value = target && Reference.wrapReference(target, meta.properties[name as never]);
  Reflect.set(name in hidden ? hidden : entity, name, value);
}
