import { isProxy } from 'node:util/types';

/**
 * Copies the parameter values of a query that may have to wait for its transaction's connection. Without the library, the client reads the
 * values at once, so the application may reuse the same array for its next query. Only arrays and plain objects are copied, two levels
 * deep, and no getter of an object runs.
 */
export function copyOfValues<T>(values: T, depth = 2): T {
  if (depth === 0 || typeof values !== 'object' || values === null || isProxy(values)) return values;
  const prototype: unknown = Object.getPrototypeOf(values);
  if (prototype !== Object.prototype && prototype !== Array.prototype) return values;
  if (Array.isArray(values)) return values.map((each: unknown) => copyOfValues(each, depth - 1)) as T;
  const members: PropertyDescriptorMap = Object.getOwnPropertyDescriptors(values);
  for (const member of Object.values(members))
    if ('value' in member) member.value = copyOfValues<unknown>(member.value, depth - 1);
  return Object.defineProperties({}, members) as T;
}
