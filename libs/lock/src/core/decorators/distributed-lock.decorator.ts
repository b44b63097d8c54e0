// The decorator wraps a method in a function that builds the keys from the arguments, and passes the call to the injected `LockHost`.
// `../execution/lock-executor.ts` has the map of `core/`.
import type { OptionNames } from '../../contracts/options/unknown-option-check.js';
import {
  LOCK_OPTIONS,
  readLockOptions,
  type LockOptions,
  type OptionList,
} from '../../contracts/options/lock-options.js';
import { LockConfigurationError, type LockBusyError } from '../../contracts/lock-error.js';
import type { Settings } from '../../contracts/options/text-settings.js';
import { limitsWait } from '../features/events/event-waits.js';
import type { EventSource } from '../call/call-spec.js';
import { FixedKeys } from '../features/jobs/fixed-job-keys.js';
import { runWatched } from '../features/jobs/job-call-observer.js';
import { batchKeepsNoWrites, batchMethodOf, batchPartOf, withoutBatch } from './batch-method.js';
import { eventSourceDetectorOf, handleEvent } from '../features/events/event-handlers.js';
import { hostOf } from './lock-host.js';
import { addLockedMethod } from './locked-method-registry.js';
import type {
  BatchOption,
  BatchSize,
  LockDecorator,
  LockKey,
  MethodLockOptions,
  WhenBusy,
} from './lock-decorator-types.js';
import { compileKey } from './method-key.js';
import { parameterNames } from './parameter-names.js';
import { isProcessor, processJob } from '../features/events/bullmq-processors.js';
import {
  ASYNC_FUNCTION,
  copyFunctionMetadata,
  labelOf,
  lockableMethod,
  requirePromise,
  replaceMethod,
  type Method,
} from './method-wrapping.js';

/**
 * Runs a method one call at a time per key: on all servers, or in this process only, depending on the strategy.
 *
 * One key, with `@DistributedLock('stock:<id>', { transaction: true })` on it:
 * ```ts
 * async decrease(id: number): Promise<void> {
 *   // read, check, write
 * }
 * ```
 *
 * Several keys, with `@DistributedLock(['account:<from>', 'account:<to>'])` on it:
 * ```ts
 * async transfer(from: number, to: number): Promise<void> {
 *   // holds both keys
 * }
 * ```
 *
 * A cart, with `@DistributedLock((ids: number[]) => ids.map((id) => 'stock:' + id), { transaction: true })` on `take`:
 * ```ts
 * async checkOut(ids: number[]): Promise<void> {
 *   // Validate first: take() throws for an empty list, and thousands of keys can exhaust the database.
 *   const isList = Array.isArray(ids) && ids.length > 0 && ids.length <= 100;
 *   if (!isList || !ids.every(Number.isInteger)) throw new BadRequestException();
 *   await this.take(ids);
 * }
 *
 * private async take(ids: number[]): Promise<void> {
 *   // holds one key per product
 * }
 * ```
 *
 * @param key - a template, several templates, or a function of the arguments. In a template, `<id>` is the parameter of
 * that name, and `<order.sku>` is a property of it. `<0>` is the first argument, and `<this.tenant>` is a property of
 * the instance.
 * @param settings - see {@link MethodLockOptions} and {@link BatchOption}.
 * @throws {LockConfigurationError} when the class is defined: the template names no parameter, an option is out of its
 * range, or the method can't be locked.
 *
 * It locks methods of all classes that Nest makes, `private` ones included. The compiler rejects it on `#private`
 * methods, arrow functions in properties, generators and static methods. But swc does not check types, and silently
 * drops a decorator on a `#private` method. So run `tsc --noEmit` too.
 *
 * A call can reject with `LockKeyError`, `LockBusyError`, `LockUnavailableError`, `LockLostError` or `LockShutdownError`,
 * unless an option says otherwise.
 *
 * @publicApi
 */
export function DistributedLock<
  Key extends LockKey,
  Busy extends WhenBusy,
  Size extends BatchSize = undefined,
>(
  key: Key,
  settings: Settings<Omit<MethodLockOptions, 'whenBusy'>> &
    Pick<MethodLockOptions<Busy>, 'whenBusy'> &
    BatchOption<Size> = {},
): LockDecorator<Key, Busy, Size> {
  return lockDecorator(key, settings, OPTIONS);
}

const OPTIONS: OptionNames<MethodLockOptions & BatchOption> = { ...LOCK_OPTIONS, batch: true };

/**
 * The implementation behind `@DistributedLock` and `@ExclusiveJob`.
 *
 * @param listed - the option names of the decorator that the user has written, for the error about an unknown option
 */
export function lockDecorator(
  key: LockKey,
  settings: Settings<Omit<MethodLockOptions, 'whenBusy'>> & Pick<MethodLockOptions, 'whenBusy'> & BatchOption,
  listed: OptionList,
  isExclusiveJob = false,
): MethodDecorator {
  return (target: object, propertyKey: string | symbol, descriptor?: PropertyDescriptor) => {
    if (propertyKey === undefined) {
      throw new LockConfigurationError('@DistributedLock belongs on a method, not on a class.');
    }
    const label = labelOf(target, propertyKey);
    const method = lockableMethod(target, descriptor, label);
    const options = readLockOptions<MethodLockOptions>(withoutBatch(settings), label, listed);
    const batchMethod = batchMethodOf(settings.batch, { target, propertyKey, method, label }, (self, args) =>
      requirePromise(method.apply(self, args), label),
    );
    if (batchMethod !== undefined && options.noRollbackFor?.length) throw batchKeepsNoWrites(label);
    const methodKey = compileKey(key, {
      label,
      get parameters() {
        return parameterNames(target, propertyKey, method);
      },
    });
    const optionsOf = callOptions(options);
    const sourceOf = eventSourceDetectorOf(propertyKey);
    const mayBeProcessor = propertyKey === 'process' && !limitsWait(options);
    const fixedKeys = options.whenBusy === 'skip' ? new FixedKeys() : undefined;

    // This function is not async, which saves each call a promise.
    const run = (
      self: object | undefined,
      args: unknown[],
      eventSource?: EventSource,
      onBegin?: () => void,
    ): Promise<unknown> => {
      try {
        const host = hostOf(self, label);
        const batch = batchMethod && batchPartOf(batchMethod, self as object, args, label);
        if (batch !== undefined) args[args.length - 1] = batch.items;
        const keys = methodKey.resolve(self as object, args, options.normalize ?? host.normalize);
        const call = {
          keys,
          label,
          template: methodKey.template,
          options: optionsOf(args),
          args,
          batch: batch && onBegin ? { ...batch, onBegin } : batch,
          eventSource,
          isJob: fixedKeys && (isExclusiveJob || hasSchedule(self, propertyKey)),
          hasFixedJobKeys: fixedKeys?.note(keys),
        };
        const work = (): Promise<unknown> => {
          onBegin?.();
          return batch === undefined
            ? requirePromise(method.apply(self, args), label)
            : batch.method.run(batch.self, batch.otherArgs, batch.items);
        };
        if (options.whenBusy !== 'skip') return host.run(call, work);
        return runWatched(call, work, (watchedCall, body) => host.run(watchedCall, body));
      } catch (error) {
        return Promise.reject(error);
      }
    };
    const locked: Method = function (this: unknown, ...args) {
      const self = this as object | undefined;
      const source = self ? sourceOf(self, args) : undefined;
      if (mayBeProcessor && self && isProcessor(self, target))
        return processJob(self, args, (onBegin) => run(self, args, undefined, onBegin));
      if (source === undefined) return run(self, args);
      const client = source === 'gateway' && propertyKey === 'handleConnection' ? args[0] : undefined;
      return handleEvent(label, client, (onBegin) => run(self, args, source, onBegin));
    };
    // The wrapper is made to look like an async function, because decorators above it may demand one, as those of MikroORM do. It always
    // returns a promise.
    Object.setPrototypeOf(locked, ASYNC_FUNCTION);
    copyFunctionMetadata(method, locked);
    addLockedMethod(target, {
      label,
      propertyKey,
      resources: methodKey.resources,
      template: methodKey.template,
      keyFunction: typeof key === 'function' ? key : undefined,
      options,
      settings,
      hasBatch: batchMethod !== undefined,
    });
    replaceMethod(target, propertyKey, descriptor as PropertyDescriptor, locked);
  };
}

/** Whether a method has a decorator of `@nestjs/schedule`. */
function hasSchedule(self: object | undefined, propertyKey: string | symbol): boolean {
  const method: unknown = self && Reflect.get(self, propertyKey);
  return typeof method === 'function' && Reflect.hasMetadata('SCHEDULER_TYPE', method);
}

/**
 * Returns a function that gives the options for one call. All calls share one object, unless `whenBusy` is a function, which must get each
 * call's arguments.
 */
function callOptions({ whenBusy, ...others }: MethodLockOptions): (args: readonly unknown[]) => LockOptions {
  if (typeof whenBusy !== 'function') {
    const options = { ...others, whenBusy };
    return () => options;
  }
  const answer = whenBusy as (error: LockBusyError, ...args: unknown[]) => unknown;
  return (args) => ({ ...others, whenBusy: (error) => answer(error, ...args) });
}
