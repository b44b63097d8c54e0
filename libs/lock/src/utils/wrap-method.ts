/**
 * Helpers for patching the methods of other packages, such as an ORM's. Use them instead of assigning a new function to the method. A plain
 * assignment is fine only on a short-lived object, such as a client's `tx` or query.
 */
import { ownerOf, unbound } from './provider-proxies.js';
import { processGlobal } from './process-global.js';

export type Method = (...args: unknown[]) => unknown;

/**
 * Wraps a method of an object or a prototype, and does nothing if there is no such method. The wrapper gets the original method twice: as
 * `bound`, with the `this` of the call, and as `native`, unbound.
 *
 * - The new method is a proxy of the original, so that a spy of a test still looks like a spy.
 * - Applications copy clients, often to add a tenant. So the new method uses the `this` of each call. If the original was inherited, the
 *   new method is not enumerable, so that `Object.assign()` doesn't copy it.
 *
 * @returns a function that removes the wrapper, unless other code has replaced the method since.
 */
export function wrapMethod<Self = object, Args extends unknown[] = unknown[]>(
  object: object,
  name: string,
  wrapper: (bound: Method, args: Args, self: Self, native: Method) => unknown,
): () => void {
  const native: unknown = unbound(object, name as never);
  if (typeof native !== 'function') return () => undefined;
  const own = Object.getOwnPropertyDescriptor(object, name);
  const above = own === undefined && ownerOf(object, name) ? Reflect.getPrototypeOf(object) : null;
  const value = new Proxy(native as Method, {
    apply(first, given: Self | undefined, args: Args) {
      // An inherited method is looked up at each call, because a test may put a spy on the class after the wrapping.
      const method = (above === null ? first : Reflect.get(above, name)) as Method;
      const self = given ?? (object as Self);
      return wrapper((...passed) => Reflect.apply(method, self, passed), args, self, method);
    },
  });
  Object.defineProperty(object, name, {
    value,
    enumerable: own?.enumerable === true,
    writable: true,
    configurable: true,
  });
  return () => {
    if (unbound(object, name as never) !== value) return;
    if (own === undefined) Reflect.deleteProperty(object, name);
    else Object.defineProperty(object, name, own);
  };
}

const purposes = processGlobal('patch-purposes', () => new WeakMap<object, Set<string>>());

/**
 * Returns true only the first time for each object and purpose, so that an object is patched once. That holds across all applications of
 * the process, and all copies of this package.
 */
export function isFirstPatch(object: object, purpose: string): boolean {
  const known = purposes.get(object) ?? new Set<string>();
  if (known.has(purpose)) return false;
  purposes.set(object, known.add(purpose));
  return true;
}
