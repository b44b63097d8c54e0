/**
 * Helpers for reading providers, which may be proxies. With Nest's option `instrument`, as `@nestjs/observe` uses it, every provider is a
 * proxy. One object then has a different identity under each injection token, and its methods may come bound.
 */
import { types } from 'node:util';

/** The value of a plain property. It runs no getter, and no `get` of a proxy. */
export function ownValue(object: object, name: PropertyKey): unknown {
  return Object.getOwnPropertyDescriptor(object, name)?.value;
}

/**
 * Finds the object or prototype on which a property is stored. Undefined if there is none, even if a proxy returns a value for that name.
 */
export function ownerOf(object: object | null, name: PropertyKey): object | undefined {
  if (object === null) return undefined;
  return Object.hasOwn(object, name) ? object : ownerOf(Reflect.getPrototypeOf(object), name);
}

/**
 * Reads a method directly from the object or its prototype, bypassing a proxy that might return a bound copy. The result is the original
 * function, which uses the `this` that it is called with.
 */
export function unbound<T extends object, Name extends keyof T>(object: T, name: Name): T[Name] {
  return (ownValue(ownerOf(object, name) ?? {}, name) as T[Name]) ?? object[name];
}

const canonicalClients = new WeakMap<object, object>();

/**
 * Returns one stable object for a database client, so that the client can be a map key even if it is reached through several proxies. For a
 * proxy, that is the first object that was passed here for the same client. An object that is no proxy is returned as it is.
 *
 * @param part - a property whose value identifies the client, such as its pool
 */
export function canonicalClientOf<T extends object>(client: T, part: keyof T): T {
  const key = ownValue(client, part);
  if (typeof key !== 'object' || key === null) return client;
  const first = canonicalClients.getOrInsert(key, client) as T;
  return types.isProxy(client) ? first : client;
}

/**
 * Runs work, and returns undefined if it throws. That is for inspecting providers: one may be a mock, have a getter that throws, or be a
 * proxy that works only inside a request.
 */
export function attempt<T>(work: () => T): T | undefined {
  try {
    return work();
  } catch {
    return undefined;
  }
}
