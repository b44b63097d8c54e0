/**
 * Shows which code uses an entity. A call and a task beside it can change the same object, and a rollback must undo only the call's
 * part. MikroORM has no hook for that. So each property becomes an accessor of the object, as most are in MikroORM 6 already, and each
 * collection gets methods of its own. They report the use, and then do what they did before. Classes stay as they are.
 */
import type { Collection, EntityProperty } from '@mikro-orm/core';
import { isCollection, propertiesOf } from './entity-state.js';

/**
 * Called before a property is read or written, and before its collection changes.
 *
 * @param isEdit - whether a method of the collection was called. The other side of a relation changes it without one.
 */
export type UseListener = (entity: object, property: EntityProperty, isEdit: boolean) => void;

/** The getters and collections that report already. */
const reporting = new WeakSet<object>();

/** Call it again for each locked call, because MikroORM replaces accessors and collections. */
export function reportUses(entity: object, listener: UseListener): void {
  for (const property of propertiesOf(entity)) {
    const value: unknown = Reflect.get(entity, property.name);
    if (isCollection(value) && !reporting.has(value)) wrapCollection(value, property, listener);
    wrapProperty(entity, property, listener);
  }
}

function wrapProperty(entity: object, property: EntityProperty, listener: UseListener): void {
  const { name } = property;
  const own: TypedPropertyDescriptor<unknown> | undefined = Object.getOwnPropertyDescriptor(entity, name);
  if (own?.writable === false || (own?.get !== undefined && reporting.has(own.get))) return;
  const get = (): unknown => {
    listener(entity, property, false);
    if (own === undefined) return Reflect.get(Object.getPrototypeOf(entity) as object, name, entity);
    return own.get === undefined ? own.value : own.get.call(entity);
  };
  const set = (value: unknown): void => {
    listener(entity, property, false);
    if (own?.writable === true) return void (own.value = value);
    if (own !== undefined) return own.set?.call(entity, value);
    // The first value makes the property: as a plain one, or through a setter of the class.
    Reflect.deleteProperty(entity, name);
    Reflect.set(entity, name, value);
    wrapProperty(entity, property, listener);
  };
  reporting.add(get);
  Reflect.defineProperty(entity, name, {
    get,
    set,
    enumerable: own?.enumerable === true,
    configurable: true,
  });
}

/** Code can keep a collection across an `await`, as in `tags.add(await …)`. The entity's accessor misses that change. */
function wrapCollection(
  collection: Collection<object>,
  property: EntityProperty,
  listener: UseListener,
): void {
  const wrapMethod = (name: string, before: (args: unknown[]) => unknown[]): void => {
    const native = Reflect.get(collection, name) as (...args: unknown[]) => unknown;
    const value = (...args: unknown[]): unknown => native.apply(collection, before(args));
    Reflect.defineProperty(collection, name, { value, writable: true, configurable: true });
  };
  reporting.add(collection);
  for (const name of ['add', 'hydrate', 'remove', 'removeAll', 'set'])
    wrapMethod(name, (args) => (listener(collection.owner, property, true), args));
  // A collection that is not loaded remembers its count, and the refresh can't reset that.
  wrapMethod('loadCount', ([options = {}]) => [
    typeof options === 'object' ? { refresh: !collection.isInitialized(), ...options } : options,
  ]);
}
