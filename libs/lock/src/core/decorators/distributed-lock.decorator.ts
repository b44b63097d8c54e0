// The wrapper of a method makes its keys, and passes the call to its host. `../calls/lock-executor.ts` has the map of `core/`.
import type { OptionNames } from '../../contracts/options/known-options.js';
import {
  LOCK_OPTIONS,
  readLockOptions,
  type LockOptions,
  type OptionList,
} from '../../contracts/options/lock-options.js';
import { LockConfigurationError, type LockBusyError } from '../../contracts/lock-error.js';
import type { Settings } from '../../contracts/options/settings.js';
import { limitsWait } from '../features/events/event-waits.js';
import type { EventSource } from '../call/call-spec.js';
import { rejectLazyResult } from '../execution/lock-executor.js';
import { FixedKeys } from '../features/jobs/static-job-keys.js';
import { watched } from '../features/jobs/job-call-observer.js';
import { batchKeepsNoWrites, batchMethodOf, partOf, withoutBatch } from './batch-method.js';
import { eventTestOf, handleEvent } from '../features/events/event-handlers.js';
import { addLockedMethod, hostOf } from './lock-host.js';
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

type Method = (this: unknown, ...args: unknown[]) => unknown;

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

/** @param listed - the options of the decorator that the user has written, for the error of an unknown one */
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
      promised(method.apply(self, args), label),
    );
    if (batchMethod !== undefined && options.noRollbackFor?.length) throw batchKeepsNoWrites(label);
    const methodKey = compileKey(key, {
      label,
      get parameters() {
        return parameterNames(target, propertyKey, method);
      },
    });
    const optionsOf = callOptions(options);
    const sourceOf = eventTestOf(propertyKey);
    const mayBeProcessor = propertyKey === 'process' && !limitsWait(options);
    const fixedKeys = options.whenBusy === 'skip' ? new FixedKeys() : undefined;

    // Not async, which saves each call a promise.
    const run = (
      self: object | undefined,
      args: unknown[],
      eventSource?: EventSource,
      onBegin?: () => void,
    ): Promise<unknown> => {
      try {
        const host = hostOf(self, label);
        const batch = batchMethod && partOf(batchMethod, self as object, args, label);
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
            ? promised(method.apply(self, args), label)
            : batch.method.run(batch.self, batch.others, batch.items);
        };
        if (options.whenBusy !== 'skip') return host.run(call, work);
        return watched(call, work, (watchedCall, body) => host.run(watchedCall, body));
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
    // Decorators above it may demand an async function, as those of MikroORM do. It always returns a promise.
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
 * The compiler puts the wrapper on the prototype only after the last decorator. But some decorators read `target[key]`, to give it
 * a guard's roles or to subscribe it. Above the lock, they would get a method that is no longer in use.
 */
export function replaceMethod(
  target: object,
  propertyKey: string | symbol,
  descriptor: PropertyDescriptor,
  wrapper: Method,
): void {
  descriptor.value = wrapper;
  if (Object.hasOwn(target, propertyKey)) Reflect.set(target, propertyKey, wrapper);
}

export function labelOf(target: object, propertyKey: string | symbol): string {
  const owner = typeof target === 'function' ? target : target?.constructor;
  return `${owner?.name || '(a class without a name)'}.${String(propertyKey)}`;
}

const ASYNC_FUNCTION = Object.getPrototypeOf(async () => {}) as object;

/** The classes of `function*` and `async function*`, which have no name of their own. */
const GENERATORS = [function* () {}, async function* () {}].map(({ constructor }) => constructor);

export function lockableMethod(
  target: object,
  descriptor: PropertyDescriptor | undefined,
  label: string,
): Method {
  if (typeof descriptor === 'undefined' && typeof target === 'function') {
    throw new LockConfigurationError(
      'A locked class was compiled with standard decorators, which Nest does not use. Set "experimentalDecorators": true in tsconfig.json.',
    );
  }
  const method: unknown = descriptor?.value;
  if (typeof method !== 'function') {
    throw new LockConfigurationError(
      `${label} can't be locked: it is no method. Turn the property or accessor into an async method.`,
    );
  }
  if (typeof target === 'function') {
    throw new LockConfigurationError(
      `${label} can't be locked: a static method belongs to no application. Make it a method of a provider, or use LockService.run.`,
    );
  }
  if (GENERATORS.some((kind) => method instanceof kind)) {
    throw new LockConfigurationError(
      `${label} can't be locked: a generator runs after the call has returned. Return a Promise, or use LockService.observe for a stream.`,
    );
  }
  return method as Method;
}

/** The same object for all calls, unless `whenBusy` needs their arguments. */
function callOptions({ whenBusy, ...others }: MethodLockOptions): (args: readonly unknown[]) => LockOptions {
  if (typeof whenBusy !== 'function') {
    const options = { ...others, whenBusy };
    return () => options;
  }
  const answer = whenBusy as (error: LockBusyError, ...args: unknown[]) => unknown;
  return (args) => ({ ...others, whenBusy: (error) => answer(error, ...args) });
}

function promised(result: unknown, label: string): Promise<unknown> {
  if (typeof (result as PromiseLike<unknown> | null | undefined)?.then === 'function')
    return result as Promise<unknown>;
  // An Observable has its own advice.
  rejectLazyResult(result, label);
  throw new LockConfigurationError(
    `${label} returned no promise, so the end of its work is unknown. The method itself has run. Make it async.`,
  );
}

/** Properties that every function has of its own. */
const OWN_TO_EACH = new Set<string | symbol>(['prototype', 'arguments', 'caller']);

/**
 * Copies name, length, own properties and Reflect metadata, so that `@Get`, `@Cron`, `@OnEvent` or guards below find what they
 * left on the method. That includes inherited metadata, because the wrapper of `@toss/nestjs-aop` has the method as its prototype.
 */
export function copyFunctionMetadata(from: object, to: object): void {
  for (const key of Reflect.ownKeys(from)) {
    const descriptor = Reflect.getOwnPropertyDescriptor(from, key);
    if (descriptor !== undefined && !OWN_TO_EACH.has(key)) Object.defineProperty(to, key, descriptor);
  }
  for (const key of Reflect.getMetadataKeys(from) as unknown[]) {
    Reflect.defineMetadata(key, Reflect.getMetadata(key, from), to);
  }
}
