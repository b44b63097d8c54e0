/**
 * Finds the emitters of `@nestjs/event-emitter` and `@nestjs/cqrs` among the providers. Neither has a hook around an event, so
 * methods of each instance are wrapped. `features/events/listener-delay.ts` says why.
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
        // Not `publish()`, because a publisher of the application can be awaited.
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
    return isWrapped ? add(event, unawaited(listener as Method), prepend, options) : add(...args);
  });
}

function send(emit: Method, event: unknown[]): unknown {
  return asListeners(event, () => emit(...event));
}

/**
 * EventEmitter2 calls a listener with `async` or `nextTick` later. `emitAsync()` waits for that only with `promisify`, which is the
 * default for an async function. The function that Nest registers for `@OnEvent` is not async, even if the method is.
 */
function isNeverAwaited(listener: Method, options: ListenerOptions | undefined): boolean {
  if (options === true) return false;
  const { async, nextTick, promisify } = options === false ? { async: true } : (options ?? {});
  return Boolean(async || nextTick) && !(promisify ?? listener.constructor.name === 'AsyncFunction');
}

/** Treats a listener like one of `emit()`, also while `emitAsync()` still waits for a slower listener. */
function unawaited(listener: Method & { readonly _origin?: Method }): Method {
  function wrapper(this: unknown, ...event: unknown[]): void {
    const result = asListeners(event, () => listener.apply(this, event));
    // EventEmitter2 drops this promise, so the application can't catch the refusal that follows a rollback of the sender.
    if (result instanceof Promise) void result.catch(logIfTooLate);
  }
  // `off(event, listener)` finds a wrapped listener by this property.
  return Object.assign(wrapper, { _origin: listener._origin ?? listener });
}

function logIfTooLate(error: unknown): void {
  if (!(error instanceof LockNotOwnedError)) throw error;
  logFailure(new Logger('DistributedLock'), 'A listener failed, because its sender was rolled back.', error);
}
