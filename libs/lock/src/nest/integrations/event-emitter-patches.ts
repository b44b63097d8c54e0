/**
 * Finds the emitters of `@nestjs/event-emitter` and `@nestjs/cqrs` among the providers, so that the library knows when a locked call sends
 * an event. Neither package has a hook around an event, so the methods of each emitter are wrapped. `features/events/listener-delay.ts`
 * says why the library needs to know.
 */
import type { ModulesContainer } from '@nestjs/core';
import { LockNotOwnedError } from '../../contracts/lock-error.js';
import { logFailure } from '../../utils/log-failure.js';
import { Logger } from '../../utils/logger.js';
import { attempt } from '../../utils/provider-proxies.js';
import { hasMethods } from '../../utils/private-members.js';
import { asAwaitedListeners, asListeners } from '../../core/features/events/listener-delay.js';
import { isFirstPatch, wrapMethod, type Method } from '../../utils/wrap-method.js';

/** The options of `@OnEvent` and of EventEmitter2's `on()`, which takes `false` for `{ async: true }`. */
type ListenerOptions =
  | { readonly async?: boolean; readonly nextTick?: boolean; readonly promisify?: boolean }
  | boolean
  | null;

export function watchEmitters(modules: ModulesContainer): void {
  for (const { providers } of modules.values())
    for (const { instance } of providers.values()) {
      attempt(() => {
        const provider = Object(instance) as object;
        if ('emitAsync' in provider && hasMethods(provider, 'emit', 'onAny')) watchEventEmitter(provider);
        // This is the `EventBus` of `@nestjs/cqrs`. Wrap its RxJS subject, which calls the event handlers without waiting for them. Don't
        // wrap `publish()`, because with a custom publisher the application can await that method.
        else if ('publishAll' in provider && 'subject$' in provider)
          watchEventBus(provider.subject$ as object);
      });
    }
}

function watchEventBus(subject: object): void {
  if (isFirstPatch(subject, 'listeners')) wrapMethod(subject, 'next', send);
}

function watchEventEmitter(emitter: object): void {
  if (!isFirstPatch(emitter, 'listeners')) return;
  wrapMethod(emitter, 'emit', send);
  wrapMethod(emitter, 'emitAsync', (emit, event) => asAwaitedListeners(event, () => emit(...event)));
  // `on()`, `once()`, `many()` and their `prepend` forms all add their listener through this private method.
  wrapMethod(emitter, '_on', (add, args: [unknown, unknown, boolean, ListenerOptions?]) => {
    const [event, listener, prepend, options] = args;
    const isWrapped = typeof listener === 'function' && isNeverAwaited(listener as Method, options);
    return isWrapped ? add(event, wrapUnawaitedListener(listener as Method), prepend, options) : add(...args);
  });
}

function send(emit: Method, event: unknown[]): unknown {
  return asListeners(event, () => emit(...event));
}

/**
 * Whether even `emitAsync()` doesn't wait for a listener. EventEmitter2 defers a listener that has the option `async` or `nextTick`.
 * `emitAsync()` waits for such a listener only with `promisify`, which is the default for an async function. The function that Nest
 * registers for `@OnEvent` is not async, even if the decorated method is.
 */
function isNeverAwaited(listener: Method, options: ListenerOptions | undefined): boolean {
  if (options === true) return false;
  const { async, nextTick, promisify } = options === false ? { async: true } : (options ?? {});
  return Boolean(async || nextTick) && !(promisify ?? listener.constructor.name === 'AsyncFunction');
}

/**
 * Wraps an event listener that `emitAsync()` doesn't await. The wrapper tells the library that the emitting code isn't waiting for this
 * listener, just as after `emit()`. Without it, the library would assume that `emitAsync()` awaits all of its listeners.
 */
function wrapUnawaitedListener(listener: Method & { readonly _origin?: Method }): Method {
  function wrapper(this: unknown, ...event: unknown[]): void {
    const result = asListeners(event, () => listener.apply(this, event));
    // A locked call in the listener rejects if the code that emitted the event has had its transaction rolled back. The application can't
    // catch that error, because EventEmitter2 ignores the listener's promise. So log the error here.
    if (result instanceof Promise) void result.catch(logIfSenderRolledBack);
  }
  // EventEmitter2's `off(event, listener)` finds a wrapped listener by the property `_origin`.
  return Object.assign(wrapper, { _origin: listener._origin ?? listener });
}

function logIfSenderRolledBack(error: unknown): void {
  if (!(error instanceof LockNotOwnedError)) throw error;
  logFailure(new Logger('DistributedLock'), 'A listener failed, because its sender was rolled back.', error);
}
