/** Saves the state of an entity, and restores it after a rollback. Otherwise the next flush would store the failed call's changes. */
import { types } from 'node:util';
import { ScalarReference, Utils, type Collection, type EntityProperty } from '@mikro-orm/core';
import { loadedNamesOf, SavedState, type Data } from '../private-members.js';
import {
  fillCollection,
  isCollection,
  keysOf,
  newCollection,
  propertiesOf,
  setStored,
  storedValuesOf,
  writeProperty,
} from './entity-state.js';
import { saveLoadRecords } from './refresh/load-recorder.js';

export class SavedEntity {
  readonly state: SavedState;
  private readonly properties: SavedProperty[];
  private readonly loadedNames: string[];

  constructor(readonly entity: object) {
    const stored = { ...storedValuesOf(entity) };
    this.state = new SavedState(entity);
    this.loadedNames = [...loadedNamesOf(entity)];
    this.properties = propertiesOf(entity).map((each) => new SavedProperty(entity, each, stored));
  }

  get({ name }: EntityProperty): SavedProperty | undefined {
    return this.properties.find(({ property }) => property.name === name);
  }

  /**
   * Updates the saved state of an entity after code outside the locked call has changed a property. If the call is rolled back, the entity
   * returns to its saved state, and that outside change must survive.
   *
   * @param before - the property as it was before the change
   */
  keep(before: SavedProperty, isRead: boolean): void {
    const saved = this.get(before.property);
    if (saved !== undefined && (isRead || before.isEmpty)) {
      this.properties[this.properties.indexOf(saved)] = new SavedProperty(this.entity, before.property);
      this.loadedNames.push(before.property.name);
    } else {
      saved?.keep(before);
    }
    this.state.keepTouch();
  }

  restore(): void {
    // MikroORM's internal state is restored both before and after the properties. Before, because restoring a property needs the old
    // snapshot. After, because the properties' setters mark the entity as changed.
    this.state.restore();
    for (const property of this.properties) property.restore();
    this.state.restore();
    const names = loadedNamesOf(this.entity);
    names.clear();
    for (const name of this.loadedNames) names.add(name);
  }
}

export class SavedProperty {
  private value: unknown;
  /** The saved contents of the value and of the objects inside it, such as JSON, so that changes in place can be undone. */
  private contents: Contents | undefined;
  private readonly members: SavedMembers | undefined;
  /** True if the property was still unloaded when this copy of it was made. */
  readonly isEmpty: boolean;

  constructor(
    readonly entity: object,
    readonly property: EntityProperty,
    readonly stored: Data = { ...storedValuesOf(entity) },
  ) {
    const value: unknown = Reflect.get(entity, property.name);
    this.value = value;
    this.members = isCollection(value) ? new SavedMembers(value) : undefined;
    this.contents = contentsOf(value);
    const isLazy = value instanceof ScalarReference || isCollection(value);
    this.isEmpty = isLazy ? !value.isInitialized() : value === undefined;
  }

  get hasChanged(): boolean {
    return (
      !Object.is(this.value, Reflect.get(this.entity, this.property.name)) ||
      this.members?.hasChanged === true ||
      this.hasChangedInside
    );
  }

  get hasChangedInside(): boolean {
    return [...(this.contents ?? [])].some(([object, content]) => !isSameList(content, contentOf(object)));
  }

  /** Whether the saved value is a mutable object, such as JSON, that has since been replaced with another value in the entity. */
  get isReplacedObject(): boolean {
    return this.contents !== undefined && this.value !== Reflect.get(this.entity, this.property.name);
  }

  /** Whether two saved states of the same property are equal. */
  equals(other: SavedProperty): boolean {
    const partsOf = ({ value, contents, members, stored, property }: SavedProperty): unknown[] =>
      members
        ? [...members.items]
        : [value, ...[...(contents?.values() ?? [])].flat(), ...keysOf(property).map((key) => stored[key])];
    return isSameList(partsOf(this), partsOf(other));
  }

  /** Whether the property has been read from the database, or flushed, since it was saved. */
  get wasSynced(): boolean {
    const stored = storedValuesOf(this.entity);
    return (
      this.members?.wasSynced ??
      keysOf(this.property).some((key) => !Object.is(this.stored[key], stored[key]))
    );
  }

  keep(before: SavedProperty): void {
    if (this.members !== undefined && before.members !== undefined) return this.members.keep(before.members);
    this.value = Reflect.get(this.entity, this.property.name);
    this.contents = contentsOf(this.value);
  }

  restore(): void {
    const { entity, property, value } = this;
    setStored(entity, property, this.stored);
    if (!this.hasChanged && !this.wasSynced) return;
    writeProperty(entity, property, value);
    this.members?.restore(property);
    this.restoreInside();
    // A loaded `Ref` can't be emptied, so the entity gets a new `Ref`.
    if (this.isEmpty && value instanceof ScalarReference && value.isInitialized()) {
      const empty = new ScalarReference();
      empty.bind(entity, property.name as never);
      writeProperty(entity, property, empty);
    }
  }

  restoreInside(): void {
    for (const [object, content] of this.contents ?? [])
      if (!isSameList(content, contentOf(object))) setContent(object, content);
  }
}

/** The saved items and state of a collection, which a rollback restores. */
class SavedMembers {
  items: readonly object[];
  private isDirty: boolean;
  private readonly isLoaded: boolean;
  /**
   * The collection's snapshot: MikroORM's array of the items that the database has. MikroORM replaces that array at each load and flush, so
   * comparing by identity shows whether one has happened since. Undefined if the collection was overwritten without being loaded.
   */
  private readonly snapshot: readonly object[] | undefined;
  private readonly stored: readonly object[];
  private readonly restoreLoadRecords: ((to: Collection<object>) => void) | undefined;

  constructor(private readonly collection: Collection<object>) {
    this.items = collection.getItems(false);
    this.isDirty = collection.isDirty();
    this.isLoaded = collection.isInitialized();
    this.snapshot = collection.getSnapshot();
    this.stored = [...(this.snapshot ?? [])];
    this.restoreLoadRecords = this.isLoaded ? saveLoadRecords(collection) : undefined;
  }

  get hasChanged(): boolean {
    const { collection } = this;
    return (
      this.isLoaded !== collection.isInitialized() ||
      this.isDirty !== collection.isDirty() ||
      !isSameList(this.items, collection.getItems(false))
    );
  }

  get wasSynced(): boolean {
    return this.snapshot !== this.collection.getSnapshot();
  }

  keep(before: SavedMembers): void {
    const [old, now] = [new Set(before.items), new Set(this.collection.getItems(false))];
    const left = this.items.filter((item) => now.has(item) || !old.has(item));
    this.items = [...new Set([...left, ...[...now].filter((item) => !old.has(item))])];
    this.isDirty = true;
  }

  restore(property: EntityProperty): void {
    let { collection } = this;
    const isOverwritten = this.snapshot === undefined;
    // Gives the entity a new collection if the existing one can't be reset to its saved state. MikroORM has no way to make a loaded
    // collection unloaded again. Nor can it restore the state that `set()` leaves on an unloaded collection.
    if (isOverwritten ? this.wasSynced : this.isLoaded !== collection.isInitialized()) {
      collection = newCollection(collection.owner, property);
      if (isOverwritten) collection.set([]);
    }
    fillCollection(collection, this.items, this.stored, this.isDirty);
    this.restoreLoadRecords?.(collection);
  }
}

type Contents = Map<object, readonly unknown[]>;

/**
 * Saves the contents of a value and of each object inside it, apart from entities, collections and buffers. They are later restored in
 * place, because a copy would break a class with private fields.
 */
function contentsOf(value: unknown, found?: Contents): Contents | undefined {
  const isOpaque = typeof value !== 'object' || value === null || ArrayBuffer.isView(value);
  if (isOpaque || Utils.isEntity(value, true) || isCollection(value) || found?.has(value)) return found;
  const content = contentOf(value);
  const all = (found ?? new Map<object, readonly unknown[]>()).set(value, content);
  for (const inner of content) contentsOf(inner, all);
  return all;
}

/** Returns the direct contents of an object as a flat list: for example, the items of an array, or the keys and values of a map. */
function contentOf(object: object): readonly unknown[] {
  if (types.isDate(object)) return [object.getTime()];
  if (object instanceof ScalarReference) return [object.unwrap()];
  if (Array.isArray(object) || types.isSet(object)) return [...(object as Iterable<unknown>)];
  return (types.isMap(object) ? [...object] : Object.entries(object)).flat();
}

function setContent(object: object, content: readonly unknown[]): void {
  if (types.isDate(object)) return void object.setTime(content[0] as number);
  if (object instanceof ScalarReference) return object.set(content[0]);
  if (Array.isArray(object)) return void Object.assign(object, content, { length: content.length });
  if (types.isSet(object) || types.isMap(object)) object.clear();
  else for (const key of Object.keys(object)) Reflect.deleteProperty(object, key);
  if (types.isSet(object)) return content.forEach((item) => object.add(item));
  for (let index = 0; index < content.length; index += 2) {
    if (types.isMap(object)) object.set(content[index], content[index + 1]);
    else Reflect.set(object, content[index] as string, content[index + 1]);
  }
}

function isSameList(one: readonly unknown[], other: readonly unknown[]): boolean {
  return one.length === other.length && one.every((item, index) => Object.is(item, other[index]));
}
