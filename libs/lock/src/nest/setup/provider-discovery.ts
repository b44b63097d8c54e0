/** Walks Nest's container and the classes in it, to find providers, controllers and their locked methods. */
import type { ModulesContainer } from '@nestjs/core';
import { lockedMethodsOf, type LockedMethod } from '../../core/decorators/locked-method-registry.js';

export type Module = ReturnType<ModulesContainer['get']> & object;

export type Wrapper = ReturnType<Module['providers']['get']> & object;

export interface LockableClass {
  readonly name: string;
  readonly prototype: object | undefined;
}

/** Yields the instance of each provider and controller. A request-scoped provider has no instance yet, so its class is yielded instead. */
export function* providedObjectsOf(modules: ModulesContainer): Iterable<object> {
  for (const wrapper of wrappersOf(modules)) {
    const copies = wrapper.getStaticTransientInstances().map((copy): unknown => copy?.instance);
    const instance: unknown = wrapper.isDependencyTreeStatic() ? wrapper.instance : wrapper.metatype;
    for (const each of [instance, ...copies]) {
      if ((typeof each === 'object' || typeof each === 'function') && each !== null) yield each;
    }
  }
}

export function* wrappersOf(modules: ModulesContainer): Iterable<Wrapper> {
  for (const { providers, controllers, injectables } of modules.values()) {
    yield* providers.values();
    yield* controllers.values();
    yield* injectables.values();
  }
}

/** The factory providers that Nest calls again after startup, because they are request-scoped or transient. */
export function* factoriesOf(modules: ModulesContainer): Iterable<Wrapper> {
  for (const wrapper of wrappersOf(modules)) {
    if (wrapper.isFactory && (wrapper.isTransient || !wrapper.isDependencyTreeStatic())) yield wrapper;
  }
}

export function hasLockedMethods(owner: unknown): boolean {
  return classChainOf(owner).some((ancestor) => lockedMethodsOf(ancestor).length > 0);
}

export function classOf(instance: object): unknown {
  return (Object.getPrototypeOf(instance) as object | null)?.constructor;
}

/** A class and its parents, the class first. */
export function classChainOf(owner: unknown): readonly LockableClass[] {
  const lineage: LockableClass[] = [];
  for (
    let current = owner;
    typeof current === 'function' && current !== Function.prototype;
    current = Object.getPrototypeOf(current) as unknown
  ) {
    lineage.push(current);
  }
  return lineage;
}

/** The locked methods of a class and its parents. A parent's method is left out if an override has its own lock and never calls `super`. */
export function methodsOf(owner: unknown): readonly LockedMethod[] {
  const replaced = new Set<string | symbol>();
  return classChainOf(owner).flatMap((ancestor) => {
    const methods = lockedMethodsOf(ancestor).filter(({ propertyKey }) => !replaced.has(propertyKey));
    for (const { propertyKey } of methods) {
      if (!callsParent(ancestor, propertyKey)) replaced.add(propertyKey);
    }
    return methods;
  });
}

/** The locks of one method in the order in which a call takes them: an override's before its parent's, and the top decorator's first. */
export function locksInOrder(owner: unknown, name: string | symbol): readonly LockedMethod[] {
  const locks = methodsOf(owner).filter(({ propertyKey }) => propertyKey === name);
  if (locks.length < 2) return locks;
  return classChainOf(owner).flatMap((ancestor) =>
    lockedMethodsOf(ancestor)
      .filter((each) => locks.includes(each))
      .toReversed(),
  );
}

/**
 * Whether an overriding method calls the parent's method with `super`, and so takes the parent's lock. This searches the source text.
 *
 * @param code - the method, or its whole class. A decorator may replace the method and so hide its source text, but the class's text still
 *   shows the call.
 */
export function callsParent(code: object, propertyKey: string | symbol): boolean {
  const calls = Function.prototype.toString.call(code).matchAll(/\bsuper\s*(?:\.\s*([\w$]+)|\[)/g);
  return [...calls].some(([, name]) => name === undefined || name === propertyKey);
}
