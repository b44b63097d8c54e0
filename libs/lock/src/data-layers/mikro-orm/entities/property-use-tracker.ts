/**
 * Tracks which code reads or changes an entity. A locked call and parallel code can change the same entity, and the call's rollback must
 * undo only the call's own changes.
 *
 * MikroORM has no hook for that. So this wraps each property in a getter and setter, and wraps the methods of each collection and scalar
 * `Ref`. The wrappers report the access, and then behave as before. Only instances are changed, and no classes.
 *
 * A change inside a JSON object or an embeddable is not seen, so a rollback undoes it even if parallel code has made it.
 */
import { types } from 'node:util';
import { ScalarReference, type Collection, type EntityProperty } from '@mikro-orm/core';
import { wrapMethod } from '../../../utils/wrap-method.js';
import { slotOf } from '../private-members.js';
import { isCollection, isNew, propertiesOf } from './entity-state.js';

/**
 * A callback that runs before an entity's property is read or written, and before a collection in that property changes.
 *
 * @param isEdit - true if a method of the collection, such as `add()`, was called. False if MikroORM updates the collection because the
 *   other side of the relation has changed.
 */
export type UseListener = (entity: object, property: EntityProperty, isEdit: boolean) => void;

/** The getters, collections and `Ref`s that already report their uses, so that none is wrapped twice. */
const reporting = new WeakSet<object>();

/** For each tracked entity: the listener that is told of each property access, and the values behind the library's getters and setters. */
const reports = slotOf<{
  readonly entity: object;
  readonly listener: UseListener;
  readonly values: Record<string, unknown>;
}>();

/**
 * Makes an entity call the listener whenever one of its properties is read or written. Call this again for each locked call, because
 * MikroORM may have replaced the entity's getters, setters and collections meanwhile.
 */
export function reportUses(entity: object, listener: UseListener): void {
  if (reports.get(entity) === undefined) reports.set(entity, { entity, listener, values: {} });
  for (const property of propertiesOf(entity)) {
    if (property.primary === true && !isNew(entity)) continue;
    const value: unknown = (property.targetMeta ?? property.ref) && Reflect.get(entity, property.name);
    if (isCollection(value) && !reporting.has(value)) wrapCollection(value, property, listener);
    if (value instanceof ScalarReference && !reporting.has(value)) {
      reporting.add(value);
      before(value, 'set', (args) => (listener(entity, property, false), args));
    }
    wrapProperty(entity, property);
  }
}

type Descriptor = TypedPropertyDescriptor<unknown>;

/**
 * Caches the getter and setter that track a property, so that entities can share them instead of getting two new functions each. Each value
 * is a pair: the original descriptor that was wrapped last, and the tracking descriptor that replaces it.
 */
const wrappers = new WeakMap<EntityProperty, readonly [Descriptor | undefined, Descriptor]>();

function wrapProperty(entity: object, property: EntityProperty): void {
  const own: Descriptor | undefined = Object.getOwnPropertyDescriptor(entity, property.name);
  const report = reports.get(entity);
  if (!report || own?.writable === false || (own?.get !== undefined && reporting.has(own.get))) return;
  if (own?.writable === true) report.values[property.name] = own.value;
  let last = wrappers.get(property);
  if (
    !last ||
    last[0]?.get !== own?.get ||
    last[0]?.set !== own?.set ||
    last[0]?.enumerable !== own?.enumerable
  ) {
    const kind = own && { ...own, value: undefined };
    wrappers.set(property, (last = [kind, wrapperOf(property, kind)]));
  }
  Reflect.defineProperty(entity, property.name, last[1]);
}

function wrapperOf(property: EntityProperty, own: Descriptor | undefined): Descriptor {
  const { name } = property;
  function get(this: object): unknown {
    const report = reports.get(this);
    report?.listener(report.entity, property, false);
    if (own === undefined)
      return Reflect.get(Object.getPrototypeOf(report?.entity ?? this) as object, name, this);
    return own.get === undefined ? report?.values[name] : own.get.call(this);
  }
  function set(this: object, value: unknown): void {
    const report = reports.get(this);
    if (report && own?.set === undefined && isCopy(this, report.entity, name)) {
      Reflect.deleteProperty(this, name);
      return void Reflect.set(own ? {} : (Object.getPrototypeOf(report.entity) as object), name, value, this);
    }
    report?.listener(report.entity, property, false);
    if (report && own?.writable === true) return void (report.values[name] = value);
    if (own !== undefined) return own.set?.call(this, value);
    // Before the library added this tracking setter, the entity had no own property of this name. So the setter removes itself, and repeats
    // the assignment, which now creates a plain property or calls the setter of the class. Then tracking is installed again.
    Reflect.deleteProperty(this, name);
    Reflect.set(this, name, value);
    wrapProperty(this, property);
  }
  reporting.add(get);
  return { get, set, enumerable: own?.enumerable === true, configurable: true };
}

/**
 * Whether the `this` of a tracking getter or setter is a copy of the entity, such as `Object.create(entity)`. A write to a copy must not
 * change the entity. A proxy of the entity is not a copy.
 */
function isCopy(object: object, entity: object, name: string): boolean {
  return object !== entity && !(types.isProxy(object) && Object.hasOwn(object, name));
}

/**
 * Makes a collection report its own changes. The entity's accessor is not enough: in `user.tags.add(await …)`, the accessor runs before the
 * `await`, and the change comes after it.
 */
function wrapCollection(
  collection: Collection<object>,
  property: EntityProperty,
  listener: UseListener,
): void {
  reporting.add(collection);
  for (const name of ['add', 'hydrate', 'remove', 'removeAll', 'set'])
    before(collection, name, (args) => (listener(collection.owner, property, true), args));
  // Makes `loadCount()` of an unloaded collection query the database each time. MikroORM caches that count, and the library can't reset it
  // when it updates the entity after taking a lock.
  before(collection, 'loadCount', ([options = {}]) => [
    typeof options === 'object' ? { refresh: !collection.isInitialized(), ...options } : options,
  ]);
}

/** The methods of a collection whose result or effect depends on all its items. The iterator and `length` use `getItems` and `count`. */
const READS =
  'getItems count contains exists filter find indexBy isEmpty loadCount loadItems map reduce removeAll set slice'.split(
    ' ',
  );

/**
 * Runs a check before each read of a collection, until the returned function is called. MikroORM's internal reads, such as
 * `getItems(false)`, are recognized by their last argument, and are not checked.
 */
export function guardReads(collection: Collection<object>, check: () => void): () => void {
  const restores = READS.map((name) =>
    before(collection, name, (args) => (args.at(-1) === false || check(), args)),
  );
  return () => restores.forEach((restore) => restore());
}

function before(object: object, name: string, change: (args: unknown[]) => unknown[]): () => void {
  return wrapMethod(object, name, (native, args) => native(...change(args)));
}
