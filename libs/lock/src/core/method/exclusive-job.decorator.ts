import { LockConfigurationError } from '../../contracts/lock-error.js';
import { valueOf, type Settings } from '../../contracts/settings.js';
import { DistributedLock, labelOf } from './distributed-lock.decorator.js';
import type { LockDecorator, LockKey, MethodLockOptions } from './lock-decorator-types.js';
import { compileKey, type MethodKey } from './method-key.js';
import { parameterNames } from './parameter-names.js';

/**
 * The options of {@link ExclusiveJob}.
 *
 * @publicApi
 */
export interface ExclusiveJobOptions extends Omit<MethodLockOptions, 'whenBusy' | 'limit' | 'shared'> {
  /**
   * Start each tick of the method's `@Cron` or `@Interval` on exactly one server, unless the last run still goes on. A tick is
   * the cron's scheduled instant, or the interval's slot on the clock. A run that throws or crashes is not repeated. A manual
   * call uses up no tick.
   *
   * @defaultValue false
   */
  readonly oncePerTick?: boolean;
}

/**
 * Runs a scheduled method on one server and skips it on the others: {@link DistributedLock} with `whenBusy: 'skip'`.
 *
 * Set `oncePerTick`. Without it, a quick job can be done before the next server starts it, and runs twice.
 *
 * It has no `limit`, because "exclusive" means one server. For a job that may run on two of them, use
 * {@link DistributedLock} with `{ limit: 2, whenBusy: 'skip' }`.
 *
 * @example
 * ```ts
 * @Cron('0 * * * * *')
 * @ExclusiveJob('settle', { oncePerTick: true })
 * async settle(): Promise<void> {}
 * ```
 *
 * @publicApi
 */
export function ExclusiveJob<const Key extends LockKey>(
  key: Key,
  settings?: Settings<ExclusiveJobOptions>,
): LockDecorator<Key, 'skip'>;
/** The same, but numbers and switches must not be strings. It is last because `Parameters<…>` reads the last signature. */
export function ExclusiveJob<const Key extends LockKey>(
  key: Key,
  options?: ExclusiveJobOptions,
): LockDecorator<Key, 'skip'>;
export function ExclusiveJob<const Key extends LockKey>(
  key: Key,
  { oncePerTick = false, ...options }: Settings<ExclusiveJobOptions> = {},
): LockDecorator<Key, 'skip'> {
  const lock = DistributedLock(key, { ...options, whenBusy: 'skip' }) as MethodDecorator;
  return (target: object, propertyKey: string | symbol, descriptor: PropertyDescriptor) => {
    const method = descriptor?.value as (...args: unknown[]) => unknown;
    lock(target, propertyKey, descriptor);
    const label = labelOf(target, propertyKey);
    const isOncePerTick = valueOf(oncePerTick, 'boolean');
    if (typeof isOncePerTick !== 'boolean') {
      throw new LockConfigurationError(
        `${label}: oncePerTick must be true or false, got ${JSON.stringify(oncePerTick)}.`,
      );
    }
    const place = {
      label,
      get parameters(): ReturnType<typeof parameterNames> {
        return parameterNames(target, propertyKey, method);
      },
    };
    // Also without the option, because an override must not inherit it.
    Reflect.defineMetadata(TICK_KEY, isOncePerTick ? compileKey(key, place) : undefined, target, propertyKey);
  };
}

const TICK_KEY = Symbol.for('nestjs-distributed-lock:tick-key');

/** The key of a method with `oncePerTick`. Undefined for other methods. */
export function tickKeyOf(instance: object, propertyKey: string | symbol): MethodKey | undefined {
  return Reflect.getMetadata(TICK_KEY, instance, propertyKey) as MethodKey | undefined;
}

/** Whether a subclass has replaced a job by a method without the decorator, as to switch it off. */
export function isOverridden(instance: object, propertyKey: string | symbol): boolean {
  let owner = Object.getPrototypeOf(instance) as object | null;
  while (owner !== null && !Object.hasOwn(owner, propertyKey))
    owner = Object.getPrototypeOf(owner) as object | null;
  return owner !== null && !Reflect.hasOwnMetadata(TICK_KEY, owner, propertyKey);
}
