/** Wraps the methods of one queue or job, without disturbing a test's spies or an application's subclass. */
import { isFirstPatch, wrapMethod, type Method } from '../../utils/wrap-method.js';

type Wrapper = (method: Method, args: unknown[]) => unknown;

export function wrapUnlessSpied(object: object, name: string, wrapper: Wrapper): void {
  if (!Object.hasOwn(object, name)) wrapMethod(object, name, wrapper);
}

/**
 * The library's wrappers for queues whose subclass overrides a method such as `add()`, by queue and method name. Such a method is patched
 * on the prototype that all queues share, and the patch looks up each queue's own wrapper here.
 */
const belowOverrides = new WeakMap<object, Map<string, Wrapper>>();

/**
 * Wraps a queue's method where BullMQ or Bull defines it, and not where a subclass overrides it. An application's subclass of `Queue` may
 * give `add()` default options, or return only the job's id. So the override gets the application's arguments unchanged, and the wrapper
 * runs where the override calls the package's method. That method is patched on the package's prototype, and calls of other queues pass
 * through it unchanged.
 */
export function wrapBelowOverrides(queue: object, name: string, wrapper: Wrapper): void {
  const owners: object[] = [];
  for (let each = Reflect.getPrototypeOf(queue); each !== null; each = Reflect.getPrototypeOf(each))
    if (Object.hasOwn(each, name)) owners.push(each);
  if (owners.length < 2) return wrapUnlessSpied(queue, name, wrapper);
  belowOverrides.set(queue, (belowOverrides.get(queue) ?? new Map<string, Wrapper>()).set(name, wrapper));
  const ofPackage = owners[owners.length - 1];
  if (!isFirstPatch(ofPackage, name)) return;
  wrapMethod(ofPackage, name, (method, args, self) => {
    const own = belowOverrides.get(self)?.get(name);
    return own === undefined ? method(...args) : own(method, args);
  });
}
