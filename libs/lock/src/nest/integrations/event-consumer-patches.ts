/**
 * Applies two patches if the application has locked event handlers. They belong to no ORM, so the option `integrations` doesn't switch them
 * off.
 *
 * - `close()` of each microservice's server is wrapped, so that the shutdown knows when no more events arrive. Nest has no hook for that,
 *   and a custom transport has no `status`.
 * - Each locked gateway hook and queue listener is wrapped, so that a lock error can't crash the process. A decorator above the lock makes
 *   a new promise, whose rejection the emitter never catches.
 *
 * `event-emitter-patches.ts` and `../queues` wrap the emitters and queues among the providers.
 */
import { MetadataScanner, type ModulesContainer } from '@nestjs/core';
import type { Observable } from 'rxjs';
import { wrapMethod } from '../../utils/wrap-method.js';
import { copyFunctionMetadata } from '../../core/decorators/method-wrapping.js';
import { eventSourceOf, withoutCrash } from '../../core/features/events/event-handlers.js';
import { guardedMethods } from '../setup/locked-method-setup.js';
import { methodsOf, wrappersOf } from '../setup/provider-discovery.js';

type Method = (this: unknown, ...args: unknown[]) => unknown;

/**
 * Calls the listener with the server of each microservice, including those that are created later. An older Nest doesn't list its servers.
 */
export function onEachServer(modules: ModulesContainer, listener: (server: { close: Method }) => void): void {
  const registry = modules as { getRpcTargetRegistry?(): Observable<{ close: Method }> };
  registry.getRpcTargetRegistry?.().subscribe(listener);
}

/** Tells the shutdown whether the application still fetches events from a message broker. */
export class ConsumerTracker {
  private readonly isOpen = new Map<object, boolean>();
  private hasHandler = false;

  /**
   * Whether a microservice's server may still deliver events to a handler. Older versions of Nest don't reveal their servers. The servers
   * are then assumed to be open, because those versions close them at the very end of the shutdown.
   */
  get isAnyOpen(): boolean {
    return this.hasHandler && (this.isOpen.size === 0 || [...this.isOpen.values()].includes(true));
  }

  watch(modules: ModulesContainer): void {
    const scanner = new MetadataScanner();
    this.hasHandler = [...modules.values()]
      .flatMap(({ controllers }) => [...controllers.values()])
      .map(({ metatype }) => (metatype?.prototype ?? {}) as object)
      .some((prototype) =>
        scanner.getAllMethodNames(prototype).some((name) => eventSourceOf(prototype, name) === 'broker'),
      );
    if (!this.hasHandler) return;
    onEachServer(modules, (server) => {
      this.isOpen.set(server, true);
      wrapMethod(server, 'close', (close, args) => (this.isOpen.set(server, false), close(...args)));
    });
  }
}

/**
 * Wraps locked gateway hooks and queue listeners, whose emitters never catch a rejected promise, so that a lock error can't crash the
 * process. Must be called before Nest binds the gateways, which happens before `onModuleInit`.
 */
export function guardUncaughtHandlers(modules: ModulesContainer): void {
  for (const { metatype } of wrappersOf(modules)) {
    for (const { propertyKey } of methodsOf(metatype)) {
      const prototype = metatype?.prototype as Record<string | symbol, Method>;
      const [method, source] = [prototype[propertyKey], eventSourceOf(prototype, propertyKey)];
      if ((source !== 'gateway' && source !== 'queue') || guardedMethods.has(method)) continue;
      const value: Method = function (...args) {
        return withoutCrash(Promise.resolve(method.apply(this, args)));
      };
      copyFunctionMetadata(method, value);
      guardedMethods.set(value, Object.hasOwn(prototype, propertyKey) ? method : undefined);
      Reflect.defineProperty(prototype, propertyKey, { value, configurable: true, writable: true });
    }
  }
}
