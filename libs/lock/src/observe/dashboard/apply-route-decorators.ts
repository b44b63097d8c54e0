/**
 * Applies the option `decorators` of `LockDashboardModule`. Each decorator goes on the controller and on all its handlers, because some
 * guards read only the metadata of the class, and others only that of the handler. If a decorator can't be applied there, `forRoot` throws,
 * because the dashboard could otherwise be left unprotected. A decorator that does nothing is accepted.
 */
import type { Type } from '@nestjs/common';
import { LockConfigurationError } from '../../contracts/lock-error.js';

export type PageDecorator = ClassDecorator | MethodDecorator;

type Handler = (...args: unknown[]) => unknown;

/**
 * Nest's metadata keys of `@UseGuards()`, `@UseInterceptors()` and `@UsePipes()`. Nest runs the enhancers of both the class and the
 * handler.
 */
const ENHANCERS = ['__guards__', '__interceptors__', '__pipes__'];
/** Nest's metadata of `@Controller()`, `@Get()` and `@Post()`. */
const PATH = 'path';

/**
 * Applies the user's decorators, such as `Roles('admin')`, to a controller of the dashboard and to all its handlers.
 *
 * @throws {LockConfigurationError} a decorator can't be applied there.
 */
export function decorate(controller: Type, decorators: readonly PageDecorator[]): void {
  if (decorators.length === 0) return;
  const handlers = copyHandlers(controller.prototype as object);
  for (const [place, decorator] of decorators.entries()) {
    try {
      apply(decorator, controller, handlers);
    } catch (cause) {
      throw new LockConfigurationError(
        `LockDashboardModule.forRoot: decorators[${place}] can't be put on the page (${cause instanceof Error ? cause.message : String(cause)}). ` +
          "Give only decorators that set metadata, and work on both a controller and a handler, such as Roles('admin').",
        { cause },
      );
    }
  }
}

/**
 * Gives a controller its own copies of the handlers. All dashboards in a process inherit the same handlers, and would share their metadata.
 */
function copyHandlers(prototype: object): readonly Handler[] {
  const inherited = Object.getPrototypeOf(prototype) as Readonly<Record<string, Handler>>;
  const names = Object.getOwnPropertyNames(inherited).filter((name) =>
    Reflect.hasOwnMetadata(PATH, inherited[name]),
  );
  return names.map((name) => {
    const original = inherited[name];
    function copy(this: unknown, ...args: unknown[]): unknown {
      return original.apply(this, args);
    }
    Object.defineProperty(copy, 'name', { value: name });
    for (const key of Reflect.getOwnMetadataKeys(original))
      Reflect.defineMetadata(key, Reflect.getOwnMetadata(key, original), copy);
    Object.defineProperty(prototype, name, descriptorOf(copy));
    return copy;
  });
}

function apply(decorator: PageDecorator, controller: Type, handlers: readonly Handler[]): void {
  const prototype = controller.prototype as Readonly<Record<string, unknown>>;
  const path: unknown = Reflect.getMetadata(PATH, controller);
  const counts = ENHANCERS.map((key) => enhancersOf(key, controller).length);
  const result = (decorator as ClassDecorator)(controller);
  if (typeof result === 'function' && result !== controller)
    throw new Error('it returns another function or class, as Public does in place of Public()');
  if (Reflect.getMetadata(PATH, controller) !== path)
    throw new Error('it changes the path, which the option path sets');
  const onClass = ENHANCERS.filter((key, place) => enhancersOf(key, controller).length > counts[place]);

  for (const handler of handlers) {
    const before = onClass.map((key) => enhancersOf(key, handler));
    const descriptor = descriptorOf(handler);
    const returned = (decorator as MethodDecorator)(prototype, handler.name, descriptor);
    const values: readonly unknown[] = [
      returned?.value ?? handler,
      descriptor.value,
      prototype[handler.name],
    ];
    if (values.some((value) => value !== handler)) throw new Error('it replaces a handler');
    // The decorator has added its guards, interceptors or pipes to both the class and the handler. Remove them from the handler, or Nest
    // would run them twice.
    onClass.forEach((key, place) => Reflect.defineMetadata(key, before[place], handler));
  }
}

function enhancersOf(key: string, target: object): readonly unknown[] {
  return [...((Reflect.getMetadata(key, target) ?? []) as readonly unknown[])];
}

function descriptorOf(value: Handler): TypedPropertyDescriptor<Handler> {
  return { value, writable: true, configurable: true };
}
