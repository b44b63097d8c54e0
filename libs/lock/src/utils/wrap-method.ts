/** How the library wraps a method of another package. Only the short-lived `tx` or query of a client may get one by assignment. */
import { ownerOf, unbound } from './provider-proxies.js';
import { processGlobal } from './process-global.js';

export type Method = (...args: unknown[]) => unknown;

/**
 * Wraps a method of an object or a prototype. The wrapper gets that method twice: bound to the `this` of its call, and as it is. Does
 * nothing if there is no such method.
 *
 * - The new method is a proxy, so that a spy stays one.
 * - Applications copy clients, often to add a tenant. So it passes its `this` on, and hides from `Object.assign()` if it was inherited.
 *
 * @returns a function that undoes it, unless other code has replaced the method since.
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
      // A test may put a spy on the class later.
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

/** True once per object and purpose, for all applications of the process, and all copies of this package. */
export function isFirstPatch(object: object, purpose: string): boolean {
  const known = purposes.get(object) ?? new Set<string>();
  if (known.has(purpose)) return false;
  purposes.set(object, known.add(purpose));
  return true;
}
