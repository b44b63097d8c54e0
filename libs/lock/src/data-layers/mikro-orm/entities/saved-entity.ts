/** The state of an entity at one moment, and the way back to it. */
import { types } from 'node:util';
import { ScalarReference, Utils, wrap, type Collection, type EntityProperty } from '@mikro-orm/core';
import {
  fill,
  isCollection,
  keysOf,
  newCollection,
  propertiesOf,
  setStored,
  storedOf,
  write,
  type Data,
} from './entity-state.js';

export class SavedEntity {
  readonly properties: Map<string, SavedProperty>;
  /** The {@link STATUS} of the entity. */
  readonly status: Record<string, unknown>;
  private readonly loadedNames: Set<string>;
  private readonly hasRow: boolean;

  constructor(readonly entity: object) {
    const wrapped = wrap(entity, true);
    this.status = Object.fromEntries(STATUS.map((name) => [name, Reflect.get(wrapped, name)]));
    this.loadedNames = new Set(wrapped.__loadedProperties);
    this.hasRow = wrapped.__originalEntityData !== undefined;
    this.properties = new Map(
      propertiesOf(entity).map((each) => [each.name, new SavedProperty(entity, each)]),
    );
  }

  /** Keeps what other code has done to a property since `before`, as if that had happened before the entity was saved. */
  keep(before: SavedProperty): void {
    const { name } = before.property;
    if (before.isEmpty) {
      this.properties.set(name, new SavedProperty(this.entity, before.property));
      this.loadedNames.add(name);
    } else {
      this.properties.get(name)?.keep(before);
    }
    // MikroORM 6 flushes a reference only with this flag.
    this.status['__touched'] ||= Reflect.get(wrap(this.entity, true), '__touched');
  }

  restore(): void {
    const wrapped = wrap(this.entity, true);
    wrapped.__originalEntityData = this.hasRow ? storedOf(this.entity) : undefined;
    for (const property of this.properties.values()) property.restore();
    Object.assign(wrapped, this.status, { __loadedProperties: new Set(this.loadedNames) });
  }
}

const STATUS = [
  '__em',
  '__identifier',
  '__initialized',
  '__managed',
  '__onLoadFired',
  '__pk',
  '__populated',
  '__touched',
];

export class SavedProperty {
  private value: unknown;
  /** What was in the objects inside the value, such as those of JSON. */
  private contents: Contents | undefined;
  private readonly members: SavedMembers | undefined;
  private readonly stored: Data;
  /** Whether the value had not been loaded. */
  readonly isEmpty: boolean;

  constructor(
    readonly entity: object,
    readonly property: EntityProperty,
  ) {
    const value: unknown = Reflect.get(entity, property.name);
    const stored = storedOf(entity);
    const keys = keysOf(property).filter((key) => key in stored);
    this.value = value;
    this.stored = Object.fromEntries(keys.map((key) => [key, stored[key]]));
    this.members = isCollection(value) ? new SavedMembers(value) : undefined;
    this.contents = contentsOf(value);
    const isLazy = value instanceof ScalarReference || isCollection(value);
    this.isEmpty = isLazy ? !value.isInitialized() : value === undefined;
  }

  get hasChanged(): boolean {
    return (
      !Object.is(this.value, Reflect.get(this.entity, this.property.name)) ||
      this.members?.hasChanged === true ||
      [...(this.contents ?? [])].some(([object, content]) => !isSameList(content, contentOf(object)))
    );
  }

  /** Whether the property was read from the database since, or flushed. */
  get wasSynced(): boolean {
    const stored = storedOf(this.entity);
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
    write(entity, property, value);
    this.members?.restore(property);
    for (const [object, content] of this.contents ?? [])
      if (!isSameList(content, contentOf(object))) setContent(object, content);
    // Nothing makes a loaded one empty again.
    if (this.isEmpty && value instanceof ScalarReference && value.isInitialized()) {
      const empty = new ScalarReference();
      empty.bind(entity, property.name as never);
      write(entity, property, empty);
    }
  }
}

/** The items of a collection. */
class SavedMembers {
  private items: readonly object[];
  private isDirty: boolean;
  private readonly isLoaded: boolean;
  /** MikroORM replaces it with each read and flush. Undefined if the collection was overwritten without a read. */
  private readonly snapshot: readonly object[] | undefined;
  private readonly stored: readonly object[];

  constructor(private readonly collection: Collection<object>) {
    this.items = collection.getItems(false);
    this.isDirty = collection.isDirty();
    this.isLoaded = collection.isInitialized();
    this.snapshot = collection.getSnapshot();
    this.stored = [...(this.snapshot ?? [])];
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
    // Only a new collection gets back into these two states.
    if (isOverwritten ? this.wasSynced : this.isLoaded !== collection.isInitialized()) {
      collection = newCollection(collection.owner, property);
      if (isOverwritten) collection.set([]);
    }
    fill(collection, this.items, this.stored, this.isDirty);
  }
}

type Contents = Map<object, readonly unknown[]>;

/** Objects are put back in place, because a copy would break a class with private fields. */
function contentsOf(value: unknown, found?: Contents): Contents | undefined {
  const isOpaque = typeof value !== 'object' || value === null || ArrayBuffer.isView(value);
  if (isOpaque || Utils.isEntity(value, true) || isCollection(value) || found?.has(value)) return found;
  const content = contentOf(value);
  const all = (found ?? new Map<object, readonly unknown[]>()).set(value, content);
  for (const inner of content) contentsOf(inner, all);
  return all;
}

/** All that is in an object, as a flat list. */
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
