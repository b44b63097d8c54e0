/** The kinds of values that hooks keep in the `data` of a query runner. */

export type Data = Record<PropertyKey, unknown>;

export function isCollection(value: unknown): boolean {
  return sizeOf(value) !== undefined;
}

/** Undefined unless the value is a collection. */
export function sizeOf(value: unknown): number | undefined {
  if (Array.isArray(value)) return value.length;
  return value instanceof Set || value instanceof Map ? value.size : undefined;
}

/** Doesn't compare with `Object.prototype`, because a test's sandbox has another one. */
export function hasClass(value: unknown): boolean {
  const prototype = Reflect.getPrototypeOf(Object(value) as object);
  return prototype !== null && Reflect.getPrototypeOf(prototype) !== null;
}

/** A copy of such an instance would throw. Only the source of its classes shows them, also after TypeScript has compiled them. */
export function hasPrivateFields(value: unknown): boolean {
  if (!hasClass(value)) return false;
  const prototype = Reflect.getPrototypeOf(Object(value) as object);
  return /\.#|classPrivateField/.test(String(prototype?.constructor)) || hasPrivateFields(prototype);
}

/** The properties of an object other than a collection. Leaves out getters, because the library must not run them. */
export function membersOf(value: unknown): readonly (readonly [PropertyKey, unknown])[] {
  if (typeof value !== 'object' || value === null || isCollection(value)) return [];
  return Reflect.ownKeys(value).flatMap((name) => {
    const property = Reflect.getOwnPropertyDescriptor(value, name);
    return property !== undefined && 'value' in property ? [[name, property.value] as const] : [];
  });
}

/** Whether the value is an empty collection, which a hook has made for the events of one transaction. */
export function isNewCollection(value: unknown): boolean {
  return sizeOf(value) === 0 && [Array, Set, Map].some((kind) => kind === value?.constructor);
}

/** Adds the entries of one collection to another of the same kind. */
export function addAll(from: unknown, to: unknown): void {
  if (Array.isArray(from) && Array.isArray(to)) for (const entry of from) to.push(entry);
  if (from instanceof Set && to instanceof Set) for (const entry of from) to.add(entry);
  if (from instanceof Map && to instanceof Map) for (const [key, entry] of from) to.set(key, entry);
}

export function emptyLike(collection: unknown): unknown {
  if (Array.isArray(collection)) return [];
  return collection instanceof Set ? new Set() : new Map();
}

/** A new collection of the second one's kind, with the entries of both. */
export function joined(first: unknown, second: unknown): unknown {
  const both = emptyLike(second);
  for (const each of [first, second]) addAll(each, both);
  return both;
}

/** The value itself if it is a collection, and else the collections among its members, as in `{ events: [] }`. */
export function collectionsIn(value: unknown): readonly unknown[] {
  return [value, ...membersOf(value).map(([, member]) => member)].filter(isCollection);
}

/** A copy of `value`, with a new collection wherever `own` has events. The application may use the originals elsewhere. */
export function mapEvents(
  value: unknown,
  own: unknown,
  isEvents: (list: unknown) => boolean,
  make: (old: unknown, events: unknown) => unknown,
): unknown {
  if (isEvents(own)) return make(value, own);
  const copy = Object.assign(Object.create(Reflect.getPrototypeOf(own as Data)), value) as Data;
  for (const [name, list] of membersOf(own)) if (isEvents(list)) copy[name] = make(copy[name], list);
  return copy;
}
