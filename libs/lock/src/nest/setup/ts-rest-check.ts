/**
 * Fails the startup if a method has both `@DistributedLock` and `@TsRestHandler`. Such a method only returns its handler, which ts-rest
 * calls after the lock has been released. ts-rest may not be installed, so this file imports nothing of it.
 */
import { MetadataScanner } from '@nestjs/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { lockedMethodsOf } from '../../core/decorators/locked-method-registry.js';

/**
 * Checks that no method of a class has both a lock and `@TsRestHandler`. Such a method only returns a handler, which would run after the
 * lock is released.
 *
 * @throws {LockConfigurationError} a locked method of the class has `@TsRestHandler`.
 */
export function checkTsRestHandlers(owner: { readonly prototype?: object | undefined }): void {
  const { prototype = {} } = owner;
  const names = new MetadataScanner()
    .getAllMethodNames(prototype)
    .map((name) => decoratedName(prototype, name));
  const method = lockedMethodsOf(owner).find(({ propertyKey }) => names.includes(String(propertyKey)));
  if (method === undefined) return;
  throw new LockConfigurationError(
    `${method.label} has @TsRestHandler, so the handler that it returns runs after its lock has ended. Move ` +
      '@DistributedLock to a method of a service, and call that method inside the handler.',
  );
}

/**
 * Given a route's method, returns the name of the method on which the user has put `@TsRestHandler`, or undefined if there is none. For a
 * contract with several routes, that decorator adds a method `<name>_<routeKey>` for each route. The older `@TsRest` sets no `routeKey`,
 * and is fine, because its method does the work itself.
 */
function decoratedName(prototype: object, name: string): string | undefined {
  const method = Reflect.get(prototype, name) as object;
  const keys: readonly unknown[] = Reflect.getMetadataKeys(method);
  const key = keys.find((each) => typeof each === 'symbol' && each.description === 'ts-rest-app-route');
  const { routeKey } = Object(Reflect.getMetadata(key, method)) as { readonly routeKey?: string | null };
  if (routeKey === undefined) return undefined;
  return routeKey === null ? name : name.slice(0, -`_${routeKey}`.length);
}
