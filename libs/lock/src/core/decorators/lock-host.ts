/** Connects decorated methods to their application. A decorator runs before any application exists, so Nest injects a `LockHost` later. */
import { Inject, Optional } from '@nestjs/common';
import { runUnlockedCall } from '../context/unlocked-test-calls.js';
import { keysToTake, typedKeys } from '../call/call-keys.js';
import type { CallSpec } from '../call/call-spec.js';
import type { LockRuntime } from '../runtime/lock-runtime.js';
import { LOCK_DEFAULTS } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { unbound } from '../../utils/provider-proxies.js';
import { processGlobal } from '../../utils/process-global.js';

/** The longest time that a locked call made during startup waits for `LockModule` to be ready. */
const MAX_STARTUP_WAIT_MS = 30_000;

/** This property is `true` on a real `LockHost`, which tells it from a test's automatic mock, whose properties are all functions. */
export const IS_HOST = Symbol.for('nestjs-distributed-lock:is-host');

/**
 * Runs the locked methods of one application. Nest injects it into every object with locked methods, so that several applications in one
 * process stay apart.
 *
 * The host has no dependencies, so it can be injected into everything, even into a service that the options of `LockModule` are made from.
 * Once `LockModule` is ready, it passes the runtime to `bind`. Calls that come earlier wait until then.
 */
export class LockHost {
  readonly [IS_HOST] = true;
  /**
   * The module's default for the option `normalize`. It is true until the module is ready, so that an early call locks both the written and
   * the normalized spelling of its key.
   */
  normalize = true;
  private runtime: Pick<LockRuntime, 'run'> | undefined;
  private readonly waiting = new Set<() => void>();

  bind(runtime: LockRuntime): void {
    // With `@nestjs/observe`, the injected runtime is a proxy, which would add spans of its methods to every locked call.
    this.runtime = { run: unbound(runtime, 'run') };
    this.normalize = runtime.defaults?.normalize ?? true;
    for (const wake of this.waiting) wake();
    this.waiting.clear();
  }

  run<T>(call: CallSpec, work: () => Promise<T>): Promise<T> {
    const { runtime } = this;
    return runtime === undefined ? this.runOnceBound(call, work) : runtime.run(call, work);
  }

  private async runOnceBound<T>(call: CallSpec, work: () => Promise<T>): Promise<T> {
    const limit = Math.min(call.options.waitTime ?? LOCK_DEFAULTS.waitTime, MAX_STARTUP_WAIT_MS);
    await new Promise<void>((resolve) => {
      const wake = (): void => {
        clearTimeout(timer);
        this.waiting.delete(wake);
        resolve();
      };
      const timer = setTimeout(wake, limit);
      this.waiting.add(wake);
    });
    if (this.runtime !== undefined) return this.run(call, work);
    throw new LockConfigurationError(
      `${call.label} gave up after ${limit} ms, because LockModule had not finished starting. If this happens at startup, ` +
        'the factory of LockModule.forRootAsync() probably calls this method, so each waits for the other. Move that call ' +
        'to onModuleInit(), or let the factory use a method without a lock. If it happens after startup, a module that ' +
        'LazyModuleLoader has loaded probably imports LockModule, directly or through another module. Remove that ' +
        'import, or update Nest to its latest version.',
    );
  }
}

/** The injection token of {@link LockHost}. It is a class, because the `useMocker` example in Nest's documentation mocks only classes. */
export const LOCK_HOST = processGlobal<new () => object>('host-token', () => class LockHostToken {});

/**
 * The property into which Nest injects the {@link LockHost} of an object with locked methods. A symbol can't collide with the object's own
 * members. Nest prints the symbol's text when it finds no host to inject, so the text says how to provide one.
 */
export const HOST = Symbol.for(`LockHost, which methods with @DistributedLock need. Add one line:

  root module of the application   imports: [LockModule.forRoot({ strategy: … })]
  testing module                   imports: [LockTestingModule.forTest()]
  test without a module            withoutLocks(new MyService(…))
  setup file of all unit tests     withoutLocksByDefault()

Import the last three from 'nestjs-distributed-lock/testing'.
`);

/** What runs the locked methods of an object: a {@link LockHost}, or its replacement in a test. */
export type Host = Pick<LockHost, 'run' | 'normalize'>;

/**
 * The host for unit tests, which runs methods without their locks. It throws for the same invalid keys as a real host, and `assertLocked`
 * and `afterCommit` work as usual.
 */
export const UNLOCKED: Host = {
  normalize: true,
  run: async (call, work) => {
    const typed = typedKeys(call);
    const keys = (): readonly string[] => keysToTake(call.options, typed, () => false).map(({ key }) => key);
    return runUnlockedCall(keys, call.options, work);
  },
};

/** The `LockHost` that runs locked methods on objects which got none injected. Only tests set it, through `withoutLocksByDefault()`. */
const fallback = processGlobal<{ host?: Host }>('fallback-host', () => ({}));

export function setFallbackHost(host: Host): void {
  fallback.host = host;
}

/**
 * Lets Nest inject the `LockHost`, which runs an object's locked methods, into a property. An application without `LockModule` then fails
 * to start, unless a test has called `withoutLocksByDefault()`.
 */
export function injectHost(prototype: object, property: symbol): void {
  Inject(LOCK_HOST)(prototype, property);
  if (fallback.host !== undefined) Optional()(prototype, property);
}

/** Whether a test runs the methods of this object without their locks. */
export function isUnlocked(instance: unknown): boolean {
  return ((instance as { readonly [HOST]?: Host } | undefined)?.[HOST] ?? fallback.host) === UNLOCKED;
}

/**
 * Sets the `LockHost` that runs an object's locked methods, as a non-enumerable property. This also works for an object that Nest did not
 * make.
 */
export function setHost(instance: object, host: Host): void {
  Object.defineProperty(instance, HOST, { value: host, configurable: true, writable: true });
}

/**
 * Returns the host that runs an object's locked methods.
 *
 * @throws {LockConfigurationError} Nest has not injected a host into the object, or not yet.
 */
export function hostOf(instance: object | undefined, label: string): Host {
  // oxlint-disable-next-line typescript/no-unnecessary-type-assertion -- `object` has no such key
  const host = (instance as { readonly [HOST]?: Host } | undefined)?.[HOST];
  if (host !== undefined) return host;
  if (instance !== undefined && fallback.host !== undefined) return fallback.host;
  throw new LockConfigurationError(
    instance === undefined
      ? `${label} was called without its object, so its lock can't be found. Call it on the instance, or bind it first.`
      : `${label} can't take its lock, because its object was made by new, useFactory or useValue, or its constructor ` +
          `makes this call. In a unit test, write withoutLocks(new ${instance.constructor.name}(…)), or call ` +
          "withoutLocksByDefault() in a setup file, both from 'nestjs-distributed-lock/testing'. In the application, let " +
          `Nest make the object: write providers: [${instance.constructor.name}], inject it, and call the method in ` +
          'onModuleInit() or later. If you need useFactory or useValue, provide this object itself, not one that holds or ' +
          'makes it, import LockModule, and call the method after app.init().',
  );
}
