/** `@Leader` only stores metadata and guards against direct calls. `leader-method-runner.ts` starts the elections when the application starts. */
import { checkKnownOptions, type OptionNames } from '../../contracts/options/unknown-option-check.js';
import {
  readLockOptions,
  readOptionalDuration,
  type LockOptions,
} from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { Settings } from '../../contracts/options/text-settings.js';
import { missingUnitWarnings, logOptionWarnings } from '../../contracts/options/option-warnings.js';
import { runWithSimulatedLocks } from '../context/unlocked-test-calls.js';
import { DEFAULT_RETRY_DELAY_MS } from '../service/leader-election.js';
import type { Lease } from '../call/lease.js';
import type { LeadOptions } from '../service/lock.service.js';
import { copyFunctionMetadata, lockableMethod, labelOf, replaceMethod } from './method-wrapping.js';
import { injectHost, isUnlocked } from './lock-host.js';
import { compileKey, type MethodKey } from './method-key.js';

/**
 * The options of {@link Leader}. All durations are milliseconds.
 *
 * @publicApi
 */
export type LeaderOptions = Omit<LeadOptions, 'signal'>;

/** What {@link Leader} returns. It fits a method that takes a signal, and perhaps the lease. */
export type LeaderDecorator = <Method extends (signal: AbortSignal, lease: Lease) => unknown>(
  target: object,
  propertyKey: string | symbol,
  descriptor: TypedPropertyDescriptor<Method>,
) => void;

/** A method with {@link Leader}. */
export interface LeaderMethod {
  readonly propertyKey: string | symbol;
  readonly key: MethodKey;
  readonly options: LockOptions;
  readonly retryDelay: number;
}

const OPTIONS: OptionNames<LeaderOptions> = { strategy: true, ttl: true, retryDelay: true, normalize: true };

/**
 * The metadata key of a class's leader methods. They are stored on the prototype and not in a variable, because the package may be loaded
 * twice, as CommonJS and as ESM.
 */
const LEADER_METHODS = Symbol.for('nestjs-distributed-lock:leader-methods');

/**
 * The key of an injected property whose only purpose is to fail the startup if `LockModule` is not imported. Nest prints the symbol's text
 * in its error.
 */
const NEEDS_MODULE = Symbol.for(
  'LockModule, which methods with @Leader need. Import LockModule.forRoot({ strategy: … })',
);

/**
 * Calls a method with a signal whenever this process becomes the leader of a key. The process leads until the signal aborts, also if the
 * method returns. The signal aborts when the lock is lost, the method throws or the application shuts down. After a loss or an error, the
 * process applies again.
 *
 * The startup of the application doesn't wait for the leadership. A direct call needs a signal, and takes no lock.
 *
 * With `@Leader('ticker')` on it:
 * ```ts
 * tick(signal: AbortSignal): void {
 *   const timer = setInterval(console.log, 1_000, 'tick');
 *   signal.onabort = () => clearInterval(timer);
 * }
 * ```
 *
 * @param key - what is led. `<this.region>` is a property of the instance, which is read when the application starts.
 * @throws {LockConfigurationError} when the class is defined: the key, an option or the method can't work.
 *
 * @publicApi
 */
export function Leader(key: string, settings: Settings<LeaderOptions> = {}): LeaderDecorator {
  return (target, propertyKey, descriptor: PropertyDescriptor) => {
    if (propertyKey === undefined)
      throw new LockConfigurationError('@Leader belongs on a method, not on a class.');
    const label = labelOf(target, propertyKey);
    const method = lockableMethod(target, descriptor, label);
    if (typeof key !== 'string' || key === '' || /<(?!this\.)/.test(key)) {
      throw new LockConfigurationError(
        `${label}: the key of @Leader must be one text, like 'price-feed'. Its only placeholders are properties, like <this.region>.`,
      );
    }
    checkKnownOptions(label, settings, OPTIONS, '');
    logOptionWarnings(missingUnitWarnings(label, settings));
    const { retryDelay, ...options } = settings;
    const methodKey = compileKey(key, { label, parameters: [] });
    addLeaderMethod(target, label, {
      propertyKey,
      key: methodKey,
      options: readLockOptions<LockOptions>(options, label),
      retryDelay: readOptionalDuration(label, 'retryDelay', retryDelay) ?? DEFAULT_RETRY_DELAY_MS,
    });

    // The wrapper throws unless it is called with a signal. Otherwise a route, a listener or a schedule on the same method would run the
    // method in every process.
    const guarded = function (this: unknown, ...args: unknown[]): unknown {
      const [signal] = args;
      if (signal instanceof AbortSignal) {
        if (!isUnlocked(this)) return method.apply(this, args);
        const keys = (): readonly string[] => methodKey.resolve(this as object, []);
        return runWithSimulatedLocks({ keys, isOver: () => signal.aborted }, () => method.apply(this, args));
      }
      throw new LockConfigurationError(
        `${label} was called without a signal. @Leader calls it in the leading process, and keeps no other caller out. ` +
          'Move shared work to a method of its own. In a unit test, pass the signal of an AbortController.',
      );
    };
    // The wrapper of an async method must look async too, because decorators above it may demand an async function.
    Object.setPrototypeOf(guarded, Object.getPrototypeOf(method) as object);
    copyFunctionMetadata(method, guarded);
    replaceMethod(target, propertyKey, descriptor, guarded);
  };
}

/** The methods with `@Leader` of an object or prototype, including inherited ones. */
export function leaderMethodsOf(instance: object): readonly LeaderMethod[] {
  return (Reflect.getMetadata(LEADER_METHODS, instance) as readonly LeaderMethod[] | undefined) ?? [];
}

function addLeaderMethod(prototype: object, label: string, method: LeaderMethod): void {
  const { propertyKey } = method;
  if (Reflect.hasOwnMetadata(LEADER_METHODS, prototype, propertyKey))
    throw new LockConfigurationError(`${label} has @Leader twice. Give each key a method of its own.`);
  Reflect.defineMetadata(LEADER_METHODS, true, prototype, propertyKey);
  const others = leaderMethodsOf(prototype).filter((other) => other.propertyKey !== propertyKey);
  Reflect.defineMetadata(LEADER_METHODS, [...others, method], prototype);
  injectHost(prototype, NEEDS_MODULE);
  Object.defineProperty(prototype, NEEDS_MODULE, { configurable: true, set: () => undefined });
}
