/** Brings what one entity manager has read into the objects of another. Changes that are not flushed yet stay. */
import { isDeepStrictEqual } from 'node:util';
import {
  ScalarReference,
  wrap,
  type Collection,
  type EntityManager,
  type EntityProperty,
} from '@mikro-orm/core';
import {
  changesOf,
  dataOf,
  entitiesOf,
  fill,
  isCollection,
  isLoaded,
  isNew,
  keysOf,
  newCollection,
  pointAt,
  propertiesOf,
  rowOf,
  rowsOf,
  setStored,
  storedOf,
  targetOf,
  write,
} from './entity-state.js';

/** An **own** entity is the one that the entity manager has for a row. A **twin** is another object of that row. */
export class Merge {
  private readonly rows: Map<string, object>;
  private readonly changes = new Map<object, readonly string[]>();

  /** @param isRemoved - whether the next flush deletes an entity */
  constructor(
    private readonly em: EntityManager,
    private readonly isRemoved: (entity: object) => boolean,
  ) {
    this.rows = rowsOf(entitiesOf(em));
  }

  ownOf(entity: object): object {
    return this.rows.get(rowOf(entity)) ?? entity;
  }

  /** Takes those entities as its own whose rows it lacks, and returns them. */
  adopt(entities: Iterable<object>): readonly object[] {
    const adopted = [...rowsOf(entities)].filter(([row]) => !this.rows.has(row));
    for (const [row, entity] of adopted) {
      this.rows.set(row, entity);
      this.em.getUnitOfWork(false).merge(entity, new Set([entity]));
    }
    return adopted.map(([, entity]) => entity);
  }

  /** Replaces the twins in the relations of an entity. */
  relate(entity: object): void {
    const ownOf = (each: object): object => this.ownOf(each);
    for (const property of propertiesOf(entity)) {
      const value: unknown = Reflect.get(entity, property.name);
      const target = targetOf(value);
      if (target !== undefined && ownOf(target) !== target) pointAt(entity, property, ownOf(target));
      if (!isCollection(value)) continue;
      fill(value, value.getItems(false).map(ownOf), (value.getSnapshot() ?? []).map(ownOf), value.isDirty());
    }
  }

  /** The properties of an own entity that the next flush writes. */
  changesOf(own: object): readonly string[] {
    const refersToNew = ({ name }: EntityProperty): boolean => {
      const target = targetOf(Reflect.get(own, name));
      return target !== undefined && isNew(target);
    };
    const changes = this.changes.get(own) ?? [
      ...changesOf(this.em, own),
      ...propertiesOf(own).flatMap((property) => (refersToNew(property) ? [property.name] : [])),
    ];
    this.changes.set(own, changes);
    return changes;
  }

  /** The properties that a twin has loaded, and in which it differs from what the own entity has read. No collection is among them. */
  newsOf(own: object, twin: object): readonly EntityProperty[] {
    const { __meta: meta, __loadedProperties: loaded } = wrap(twin, true);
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

  /** Gives an own entity these values of its twin, except where it has changes. A reference becomes loaded. */
  takeValues(own: object, twin: object, properties: readonly EntityProperty[]): void {
    const changes = this.changesOf(own);
    if (!isLoaded(own)) load(own, twin);
    for (const property of properties) {
      const { name, mappedBy } = property;
      const [mine, theirs] = [Reflect.get(own, name) as unknown, Reflect.get(twin, name) as unknown];
      const target = targetOf(theirs) && this.ownOf(targetOf(theirs) as object);
      const isMoved = (other?: object): boolean => other !== undefined && this.isMoved(other, mappedBy);
      if (changes.includes(name) || (mappedBy && (isMoved(target) || isMoved(targetOf(mine))))) continue;
      if (target !== undefined) pointAt(own, property, target);
      else if (theirs instanceof ScalarReference)
        write(own, property, scalarRefOf(own, name, theirs.unwrap()));
      else write(own, property, theirs);
      setStored(own, property, storedOf(twin));
      for (const key of keysOf(property)) wrap(own, true).__loadedProperties.add(key);
    }
  }

  /**
   * Gives an own collection the items that the database has, with the changes that are not flushed yet.
   *
   * @param stored - own entities
   * @param isOrdered - whether their order counts. Otherwise the collection keeps its own, and new items come last.
   */
  takeItems(collection: Collection<object>, stored: readonly object[], isOrdered = false): void {
    const { mappedBy, kind } = collection.property;
    const snapshot = collection.getSnapshot();
    // The caller has overwritten it without a read, so no stored item counts.
    if (snapshot === undefined) return;
    const [items, before, after] = [collection.getItems(false), snapshot, stored].map(
      (each) => new Set(each),
    );
    // The snapshot of the inverse side is not kept up to date, so there the item decides.
    const isChanged = (item: object): boolean =>
      this.isRemoved(item) ||
      (String(kind) === '1:m' ? this.isMoved(item, mappedBy) : items.has(item) !== before.has(item));
    const all = new Set(isOrdered ? [...after, ...items] : [...items, ...after]);
    const wanted = [...all].filter((item) => (isChanged(item) ? items : after).has(item));
    fill(collection, wanted, stored, collection.isDirty());
  }

  private isMoved(item: object, relation: string): boolean {
    return isNew(item) || this.changesOf(item).includes(relation);
  }
}

/** Makes a reference an entity without values. */
function load(own: object, twin: object): void {
  // A reference may have the base class of its entity.
  Object.setPrototypeOf(own, Object.getPrototypeOf(twin) as object);
  const wrapped = wrap(own, true);
  wrapped.__initialized = true;
  wrapped.__originalEntityData = { ...storedOf(twin), ...storedOf(own) };
  for (const key of wrap(twin, true).__loadedProperties) wrapped.__loadedProperties.add(key);
  for (const property of propertiesOf(twin)) {
    const [mine, theirs] = [own, twin].map((each): unknown => Reflect.get(each, property.name));
    if (mine !== undefined) continue;
    if (isCollection(theirs)) newCollection(own, property);
    else if (isUnloadedRef(theirs)) write(own, property, scalarRefOf(own, property.name));
  }
  // What hooks have added.
  const known = wrapped.__meta.properties;
  for (const key of Object.keys(twin))
    if (!(key in known || key in own)) Reflect.set(own, key, Reflect.get(twin, key));
}

export function isUnloadedRef(value: unknown): boolean {
  return value instanceof ScalarReference && !value.isInitialized();
}

/** Keeps the entity's `Ref` of a scalar, because code may hold it. */
function scalarRefOf(entity: object, name: string, ...value: [] | [unknown]): ScalarReference<unknown> {
  const old: unknown = Reflect.get(entity, name);
  const ref = old instanceof ScalarReference ? old : new ScalarReference();
  ref.bind(entity, name as never);
  if (value.length === 1) ref.set(value[0]);
  return ref;
}
