/**
 * An object from Nest's container may be a proxy. With Nest's option `instrument`, as for `@nestjs/observe`, every provider is one.
 * Each token of an object then has another identity, and its methods may be bound to that one object.
 */
import { types } from 'node:util';

/** The value of a plain property. It runs no getter, and no `get` of a proxy. */
export function ownValue(object: object, name: PropertyKey): unknown {
  return Object.getOwnPropertyDescriptor(object, name)?.value;
}

/** The object itself or the prototype that has a property. Undefined if only a proxy answers to that name. */
export function ownerOf(object: object | null, name: PropertyKey): object | undefined {
  if (object === null) return undefined;
  return Object.hasOwn(object, name) ? object : ownerOf(Reflect.getPrototypeOf(object), name);
}

/** Reads a function where it is stored, so that it keeps its identity, and acts on the `this` that it gets. */
export function unbound<T extends object, Name extends keyof T>(object: T, name: Name): T[Name] {
  return (ownValue(ownerOf(object, name) ?? {}, name) as T[Name]) ?? object[name];
}

const firstForms = new WeakMap<object, object>();

/**
 * One identity for all proxies of a client: the first form of it that was seen here. Any other object keeps its own identity.
 *
 * @param part - a property whose object no other client has
 */
export function firstFormOf<T extends object>(client: T, part: keyof T): T {
  const key = ownValue(client, part);
  if (typeof key !== 'object' || key === null) return client;
  const first = firstForms.getOrInsert(key, client) as T;
  return types.isProxy(client) ? first : client;
}

/** Undefined if it throws. A provider may be a mock, have a getter that throws, or be a proxy that works only inside a request. */
export function attempt<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch {
    return undefined;
  }
}
