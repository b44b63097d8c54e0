import { ownerOf, unbound } from './proxied-providers.js';

/**
 * Replaces members of one object as a subclass would. Applications copy such objects, often to add a tenant. An own property would be
 * copied by `Object.assign()`, and hide the method of the copy's class. So a member that the object inherits goes into a prototype in
 * front of its class. Each member must pass its `this` on, because that may be a copy.
 */
export function override<T extends object>(object: T, members: Partial<T> & ThisType<T>): void {
  const inherited: PropertyDescriptorMap = {};
  for (const [name, member] of Object.entries<PropertyDescriptor>(
    Object.getOwnPropertyDescriptors(members),
  )) {
    const own = Object.getOwnPropertyDescriptor(object, name);
    if (own === undefined) inherited[name] = { ...member, enumerable: false };
    else Object.defineProperty(object, name, { ...member, enumerable: own.enumerable === true });
  }
  if (Object.keys(inherited).length > 0)
    Object.setPrototypeOf(object, Object.create(Reflect.getPrototypeOf(object), inherited) as object);
}

type Method = (...args: unknown[]) => unknown;

/**
 * Wraps one method in a proxy, so that a spy stays one. The wrapper gets that method twice: bound to the `this` of its call, and as it is.
 * Does nothing if there is no such method.
 */
export function wrapMethod<Self = object>(
  object: object,
  name: string,
  wrapper: (bound: Method, args: unknown[], self: Self, native: Method) => unknown,
): void {
  const native: unknown = unbound(object, name as never);
  if (typeof native !== 'function') return;
  const own = Object.getOwnPropertyDescriptor(object, name);
  const above = own === undefined ? ownerOf(object, name) : undefined;
  const value = new Proxy(native as Method, {
    apply(first, self: Self, args: unknown[]) {
      // A test may put a spy on the class later.
      const method = (above === undefined ? first : Reflect.get(above, name)) as Method;
      return wrapper((...given) => Reflect.apply(method, self, given), args, self, method);
    },
  });
  const enumerable = own?.enumerable === true;
  Object.defineProperty(object, name, { value, enumerable, writable: true, configurable: true });
}
