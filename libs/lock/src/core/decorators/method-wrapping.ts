/** Replaces a decorated method with a wrapper that keeps its name and metadata. */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { rejectLazyResult } from '../execution/lock-executor.js';

export type Method = (this: unknown, ...args: unknown[]) => unknown;

/**
 * Installs the wrapper in the descriptor, and also on the prototype at once. The compiler would update the prototype only after the last
 * decorator. But some decorators read `target[key]`, to attach a guard's roles or to subscribe the method. If such a decorator stood above
 * the lock, it would get the unwrapped method, which is no longer in use.
 */
export function replaceMethod(
  target: object,
  propertyKey: string | symbol,
  descriptor: PropertyDescriptor,
  wrapper: Method,
): void {
  descriptor.value = wrapper;
  if (Object.hasOwn(target, propertyKey)) Reflect.set(target, propertyKey, wrapper);
}

export function labelOf(target: object, propertyKey: string | symbol): string {
  const owner = typeof target === 'function' ? target : target?.constructor;
  return `${owner?.name || '(a class without a name)'}.${String(propertyKey)}`;
}

export const ASYNC_FUNCTION = Object.getPrototypeOf(async () => {}) as object;

/** The constructors of `function*` and `async function*`, which are not available as globals. */
const GENERATORS = [function* () {}, async function* () {}].map(({ constructor }) => constructor);

export function lockableMethod(
  target: object,
  descriptor: PropertyDescriptor | undefined,
  label: string,
): Method {
  if (typeof descriptor === 'undefined' && typeof target === 'function') {
    throw new LockConfigurationError(
      'A locked class was compiled with standard decorators, which Nest does not use. Set "experimentalDecorators": true in tsconfig.json.',
    );
  }
  const method: unknown = descriptor?.value;
  if (typeof method !== 'function') {
    throw new LockConfigurationError(
      `${label} can't be locked: it is no method. Turn the property or accessor into an async method.`,
    );
  }
  if (typeof target === 'function') {
    throw new LockConfigurationError(
      `${label} can't be locked: a static method belongs to no application. Make it a method of a provider, or use LockService.run.`,
    );
  }
  if (GENERATORS.some((kind) => method instanceof kind)) {
    throw new LockConfigurationError(
      `${label} can't be locked: a generator runs after the call has returned. Return a Promise, or use LockService.observe for a stream.`,
    );
  }
  return method as Method;
}

export function requirePromise(result: unknown, label: string): Promise<unknown> {
  if (typeof (result as PromiseLike<unknown> | null | undefined)?.then === 'function')
    return result as Promise<unknown>;
  // An Observable or a generator gets a more specific error than the one below.
  rejectLazyResult(result, label);
  throw new LockConfigurationError(
    `${label} returned no promise, so the end of its work is unknown. The method itself has run. Make it async.`,
  );
}

/** These properties belong to each function itself, so they are not copied to the wrapper. */
const UNCOPIED_PROPERTIES = new Set<string | symbol>(['prototype', 'arguments', 'caller']);

/**
 * Copies a method's name, length, own properties and Reflect metadata to its wrapper, so that Nest finds what `@Get`, `@Cron`, `@OnEvent`
 * or guards below the lock have stored on the method. Inherited metadata is copied too, because the wrapper of `@toss/nestjs-aop` has the
 * method as its prototype.
 */
export function copyFunctionMetadata(from: object, to: object): void {
  for (const key of Reflect.ownKeys(from)) {
    const descriptor = Reflect.getOwnPropertyDescriptor(from, key);
    if (descriptor !== undefined && !UNCOPIED_PROPERTIES.has(key)) Object.defineProperty(to, key, descriptor);
  }
  for (const key of Reflect.getMetadataKeys(from) as unknown[]) {
    Reflect.defineMetadata(key, Reflect.getMetadata(key, from), to);
  }
}
