import { Inject, Optional } from '@nestjs/common';
import { runUnlockedCall } from '../context/unlocked-test-calls.js';
import { keysToTake, typedKeys } from '../call/call-keys.js';
import type { CallSpec } from '../call/call-spec.js';
import type { LockRuntime } from '../runtime/lock-runtime.js';
import { LOCK_DEFAULTS } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { unbound } from '../../utils/provider-proxies.js';
import { processGlobal } from '../../utils/process-global.js';

/** The longest time that a call waits for the module while the application starts, in milliseconds. */
const MAX_START_WAIT = 30_000;

/** Marks a real host. The mock of a test has functions as properties, never `true`. */
export const IS_HOST = Symbol.for('nestjs-distributed-lock:is-host');

/**
 * Runs the locked methods of one application. Nest injects it into every object with locked methods, so that several
 * applications in one process stay apart.
 *
 * It has no dependencies, so it can be injected into everything, even into a service that the options of `LockModule` are made
 * from. The module binds the runtime when it is ready. Calls that come earlier wait for it.
 */
export class LockHost {
  readonly [IS_HOST] = true;
  /** The module's default. Until that is known, a call takes a key in both ways. */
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
    const limit = Math.min(call.options.waitTime ?? LOCK_DEFAULTS.waitTime, MAX_START_WAIT);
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

/** The injection token of {@link LockHost}. A class, because the mocker in Nest's documentation mocks nothing else. */
export const LOCK_HOST = processGlobal<new () => object>('host-token', () => class LockHostToken {});

/**
 * The property of an object that has its host. A symbol can't collide with a member. Nest prints its text when it finds no host to
 * inject, so the text says how to provide one.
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

/** Runs methods without their locks. It refuses the keys that a real host refuses, and `assertLocked` and `afterCommit` work as with that. */
export const UNLOCKED: Host = {
  normalize: true,
  run: async (call, work) => {
    const typed = typedKeys(call);
    const keys = (): readonly string[] => keysToTake(call.options, typed, () => false).map(({ key }) => key);
    return runUnlockedCall(keys, call.options, work);
  },
};

/** The host of objects that have none. Only tests set it. */
const fallback = processGlobal<{ host?: Host }>('fallback-host', () => ({}));

export function setFallbackHost(host: Host): void {
  fallback.host = host;
}

/** Lets Nest inject the host into a property. A module without one fails to start, unless there is a fallback. */
export function injectHost(prototype: object, property: symbol): void {
  Inject(LOCK_HOST)(prototype, property);
  if (fallback.host !== undefined) Optional()(prototype, property);
}

/** Whether a test runs the methods of this object without their locks. */
export function isUnlocked(instance: unknown): boolean {
  return ((instance as { readonly [HOST]?: Host } | undefined)?.[HOST] ?? fallback.host) === UNLOCKED;
}

/** Sets the host of an object that Nest did not make. */
export function setHost(instance: object, host: Host): void {
  Object.defineProperty(instance, HOST, { value: host, configurable: true, writable: true });
}

/** @throws {LockConfigurationError} the object has no host, or not yet. */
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
