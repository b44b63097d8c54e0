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
