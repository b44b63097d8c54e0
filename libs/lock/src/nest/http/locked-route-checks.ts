/** Checks at startup that each locked route is safe: its interceptors are in the right order, and it can't respond before its commit. */
import { RequestMethod } from '@nestjs/common';
import { MetadataScanner, type ApplicationConfig } from '@nestjs/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { noStreamInTransaction } from '../../core/service/stream-errors.js';
import {
  lockedMethodsOf,
  type LockedPlace,
  type LockedMethod,
} from '../../core/decorators/locked-method-registry.js';
import { allowedInside, isEventStream, isLockInterceptor } from './distributed-lock.interceptor.js';

/** The metadata keys that Nest sets for `@UseInterceptors()`, and for a route's path and HTTP method. */
const INTERCEPTORS = '__interceptors__';
const PATH = 'path';
const METHOD = 'method';

/** Nest's metadata keys for a handler's parameters. In that metadata, the entry of a `@Res()` parameter begins with `1:`. */
const PARAMETERS = '__routeArguments__';
const PASSTHROUGH = '__responsePassthrough__';
const RESPONSE = '1:';

/**
 * The class name of the interceptor of the package ts-rest. A method with `@TsRestHandler` only returns a function, and that interceptor
 * calls the function. So unlike other interceptors, it must run inside the lock.
 */
const TS_REST = 'TsRestHandlerInterceptor';

export interface RouteCheckContext {
  /** The application's global interceptors in their order, as classes or instances. */
  readonly globals: readonly object[];
  readonly hasTransaction: (lock: LockedMethod) => boolean;
  /** Returns the locks that the decorators of a method take, including those that the method inherits. */
  readonly locksInOrder: (owner: unknown, name: string) => readonly LockedMethod[];
}

/** The class of an interceptor, or the interceptor itself if it is a plain object. */
interface InterceptorClass {
  readonly name?: string;
}

/**
 * Returns the handlers of this controller or resolver that have a lock of `DistributedLockInterceptor.of()`.
 *
 * @throws {LockConfigurationError} a handler could run without its lock, store half of its writes, or respond before its commit.
 */
export function checkLockedRoutes(
  owner: unknown,
  { globals, hasTransaction, locksInOrder }: RouteCheckContext,
): readonly LockedPlace[] {
  if (typeof owner !== 'function' || owner.prototype === undefined) return [];
  const prototype = owner.prototype as Readonly<Record<string, object>>;
  return new MetadataScanner().getAllMethodNames(prototype).flatMap((name): LockedPlace[] => {
    const handler = prototype[name];
    // Every kind of handler has metadata. A method without metadata is a helper, and the class's interceptors don't run for a helper.
    if (Reflect.getMetadataKeys(handler).length === 0) return [];
    const isRoute = Reflect.hasMetadata(PATH, handler);
    const classes = [isRoute ? globals : [], interceptorsOf(owner), interceptorsOf(handler)]
      .flat()
      .map(classOf);
    const locks = classes.filter(isLocking);
    const label = `${owner.name}.${name}`;
    const all = (): readonly LockedMethod[] => [
      ...locks.flatMap(lockedMethodsOf),
      ...locksInOrder(owner, name),
    ];
    if (isRoute && sendsOwnResponse(owner, name, handler) && all().some(hasTransaction))
      throw earlyResponseError(label);
    if (locks.length === 0) return [];
    checkOrder(label, classes, locks[0]);
    if (isRoute && isStreamingHandler(handler) && locks.flatMap(lockedMethodsOf).some(hasTransaction))
      throw noStreamInTransaction(label);
    return [[label, all()]];
  });
}

/** The application's global interceptors, in the order in which Nest runs them. Request-scoped interceptors come last. */
export function globalInterceptorsOf(application: ApplicationConfig | undefined): readonly object[] {
  const perRequest = application?.getGlobalRequestInterceptors().flatMap(({ metatype }) => metatype ?? []);
  return [...(application?.getGlobalInterceptors() ?? []), ...(perRequest ?? [])];
}

/**
 * Throws if another interceptor runs inside the lock, unless the option `inside` allows it. An inner interceptor decides when the handler
 * counts as finished, so a timeout there would release the lock while the handler still runs.
 */
function checkOrder(label: string, classes: readonly InterceptorClass[], lock: InterceptorClass): void {
  const at = classes.indexOf(lock);
  if (classes.slice(0, at).some(({ name }) => name === TS_REST)) {
    throw new LockConfigurationError(
      `${label} has DistributedLockInterceptor.of() above @TsRestHandler, so the handler that it returns would run after the lock has ` +
        'ended. Move @UseInterceptors below @TsRestHandler.',
    );
  }
  const allowed = classes.filter(isLocking).flatMap(allowedInside).map(classOf);
  const inner = classes
    .slice(at)
    .find((each) => !isLockInterceptor(each) && each.name !== TS_REST && !allowed.includes(each));
  if (inner === undefined) return;
  const place = `number ${classes.indexOf(inner, at) - at}`;
  // Nest gives a mixin class a random name, which wouldn't help the user. Name such an interceptor by its position.
  const name = inner.name === undefined || /^[\da-f]{21}$/.test(inner.name) ? place : inner.name;
  const advice = name === place ? ' Keep it in a constant for both places.' : '';
  throw new LockConfigurationError(
    `${label} has the interceptor ${name} after DistributedLockInterceptor.of(), so that interceptor runs inside the ` +
      'lock. A timeout there would end the lock early, and a caught error would commit half the writes. Put the lock ' +
      "last in the method's @UseInterceptors, and in the topmost if there are several: @UseInterceptors(OtherInterceptor, " +
      'DistributedLockInterceptor.of(key)). If the interceptor needs the lock, as one that commits a transaction does, ' +
      `name it in of(key, { inside: […] }) instead.${advice}`,
  );
}

/**
 * Whether a route sends its own response, with `@Res()` and no `passthrough`. Such a route would respond before its transaction commits.
 * Returns false for GET and HEAD routes, which are probably downloads and write nothing.
 */
function sendsOwnResponse(owner: object, name: string, handler: object): boolean {
  const parameters = Object.keys((Reflect.getMetadata(PARAMETERS, owner, name) ?? {}) as object);
  return (
    parameters.some((each) => each.startsWith(RESPONSE)) &&
    Reflect.getMetadata(PASSTHROUGH, owner, name) !== true &&
    ![RequestMethod.GET, RequestMethod.HEAD].includes(Reflect.getMetadata(METHOD, handler) as RequestMethod)
  );
}

function earlyResponseError(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has @Res() and a lock with a transaction, so it would answer before the commit, and a success could be rolled back. ` +
      'Write @Res({ passthrough: true }), and return the body. Or move the lock to a method of a service, and answer after awaiting that. ' +
      'A route that writes nothing can have transaction: false, except with typeormLock().',
  );
}

function interceptorsOf(target: object): readonly object[] {
  return (Reflect.getMetadata(INTERCEPTORS, target) ?? []) as readonly object[];
}

function classOf(interceptor: object): InterceptorClass {
  const isPlain =
    typeof interceptor === 'function' ||
    (Object.hasOwn(interceptor, 'intercept') && interceptor.constructor.name === 'Object');
  return isPlain ? interceptor : interceptor.constructor;
}

function isLocking(type: InterceptorClass): boolean {
  return isLockInterceptor(type) && lockedMethodsOf(type).length > 0;
}

/** Whether a handler has `@Sse()` or is an async generator. This reads the string tag, because `util.types` doesn't see through a proxy. */
function isStreamingHandler(handler: object): boolean {
  return (
    isEventStream(handler) || Object.prototype.toString.call(handler) === '[object AsyncGeneratorFunction]'
  );
}
