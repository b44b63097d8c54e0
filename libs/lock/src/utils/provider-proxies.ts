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

/** Reads a method past any proxy, which might bind it. The method then keeps its identity, and uses the `this` that it is called with. */
export function unbound<T extends object, Name extends keyof T>(object: T, name: Name): T[Name] {
  return (ownValue(ownerOf(object, name) ?? {}, name) as T[Name]) ?? object[name];
}

const canonicalClients = new WeakMap<object, object>();

/**
 * Gives all proxies of one database client the same identity, so that a client can be the key of a map. For a proxy, it returns the first
 * form of that client that was passed here. An object that is no proxy is returned as it is.
 *
 * @param part - a property of the client whose value no other client shares, such as its pool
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
