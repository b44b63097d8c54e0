/**
 * `@ExclusiveJob` locks a scheduled method. It also stores the metadata by which `nest/schedules` runs each scheduled time of the method on
 * only one server.
 */
import type { OptionNames } from '../../contracts/options/unknown-option-check.js';
import { checkDuration, COMMON_OPTIONS } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { isUnset, parseSetting, type Settings } from '../../contracts/options/text-settings.js';
import { lockDecorator } from './distributed-lock.decorator.js';
import { labelOf } from './method-wrapping.js';
import type { LockDecorator, LockKey, MethodLockOptions } from './lock-decorator-types.js';
import { lockedMethodsOf, type LockedMethod } from './locked-method-registry.js';
import { compileKey, type MethodKey } from './method-key.js';
import { parameterNames } from './parameter-names.js';

/**
 * The options of {@link ExclusiveJob}.
 *
 * @publicApi
 */
export interface ExclusiveJobOptions extends Omit<MethodLockOptions, 'whenBusy' | 'limit' | 'shared'> {
  /**
   * Runs each tick of the method's `@Cron` or `@Interval` on exactly one server. A tick is one scheduled time of the cron, or one period of
   * the interval on the clock. A tick is skipped while the previous run is still going. A run that throws or crashes is not repeated.
   * Calling the method by hand uses up no tick.
   *
   * With `false`, the lock only keeps runs from overlapping, so several servers may run the same tick one after another.
   *
   * @defaultValue true under `@Cron` and `@Interval`, unless the job has `holdAtLeast: 0`
   */
  readonly oncePerTick?: boolean;
  /**
   * How late a missed run may still be made up for: milliseconds, or text such as `'2h'`. A run is missed if no server was up at its
   * scheduled time, or the store was unavailable. Only the latest missed run is made up for, on one server.
   *
   * The maximum is the shortest gap between two scheduled times plus 10 minutes, and never more than 24 days.
   *
   * The store must have a record of the job from before the missed run. That needs `redisLock()`, `sqlLock()`, or `memoryLock()`, which
   * holds in one process only.
   *
   * @defaultValue a missed tick doesn't run
   */
  readonly catchUp?: number;
}

/**
 * Runs a scheduled method on one server. A server that finds the lock busy skips the run.
 *
 * Under `@Cron` or `@Interval`, it also remembers which scheduled times have run, so a server with a slow clock doesn't repeat one.
 *
 * It has no `limit`, because "exclusive" means one server. For a job that may run on two of them, use
 * {@link DistributedLock} with `{ limit: 2, whenBusy: 'skip' }`.
 *
 * With `@Cron('0 * * * * *')` and `@ExclusiveJob('settle')` on it:
 * ```ts
 * async settle(): Promise<void> {
 *   // runs on one server per minute
 * }
 * ```
 *
 * @publicApi
 */
export function ExclusiveJob<Key extends LockKey>(
  key: Key,
  { oncePerTick, catchUp, ...options }: Settings<ExclusiveJobOptions> = {},
): LockDecorator<Key, 'skip'> {
  const lock = lockDecorator(key, { ...options, whenBusy: 'skip' }, OPTIONS, true);
  return (target: object, propertyKey: string | symbol, descriptor: PropertyDescriptor) => {
    const method = descriptor?.value as (...args: unknown[]) => unknown;
    lock(target, propertyKey, descriptor);
    const label = labelOf(target, propertyKey);
    const place = {
      label,
      get parameters(): ReturnType<typeof parameterNames> {
        return parameterNames(target, propertyKey, method);
      },
    };
    const ticks = ticksOf(label, { ...options, oncePerTick, catchUp });
    const job: DeclaredJob = {
      lock: lockedMethodsOf(target.constructor).at(-1) as LockedMethod,
      key: compileKey(key, place),
      ticks,
      catchUp: isUnset(catchUp) ? undefined : catchUpWindowOf(label, catchUp, ticks, options.whenUnavailable),
      writtenCatchUp: catchUp,
    };
    Reflect.defineMetadata(JOB, job, target, propertyKey);
  };
}

const OPTIONS: OptionNames<ExclusiveJobOptions> = { ...COMMON_OPTIONS, oncePerTick: true, catchUp: true };

/**
 * The metadata that `@ExclusiveJob` stores on a method. `nest/schedules/job-metadata-lookup.ts` combines it with the method's schedule, whose
 * decorator may run later.
 */
export interface DeclaredJob {
  /** The lock that this decorator has added. The method may have other lock decorators, too. */
  readonly lock: LockedMethod;
  readonly key: MethodKey;
  /**
   * Whether each scheduled time of the job runs on only one server, by means of an extra lock (the option `oncePerTick`). `required` and
   * `if scheduled` both mean yes, but with `required`, a method without a schedule is a mistake.
   */
  readonly ticks: 'required' | 'if scheduled' | 'never';
  /** The option `catchUp`, in milliseconds. */
  readonly catchUp: number | undefined;
  /** The option `catchUp` as the user wrote it, with or without a unit. */
  readonly writtenCatchUp: unknown;
}

/**
 * The metadata key of a {@link DeclaredJob}. Jobs are stored on the prototype and not in a variable, because the package may be loaded
 * twice, as CommonJS and as ESM.
 */
const JOB = Symbol.for('nestjs-distributed-lock:job');

/** The `@ExclusiveJob` of a method, which may be inherited from a parent class. */
export function declaredJobOf(instance: object, propertyKey: string | symbol): DeclaredJob | undefined {
  return Reflect.getMetadata(JOB, instance, propertyKey) as DeclaredJob | undefined;
}

function ticksOf(
  label: string,
  { oncePerTick, catchUp, holdAtLeast }: Settings<ExclusiveJobOptions>,
): DeclaredJob['ticks'] {
  if (isUnset(oncePerTick)) {
    if (!isUnset(catchUp)) return 'required';
    return parseSetting(holdAtLeast, 'duration') === 0 ? 'never' : 'if scheduled';
  }
  const isOn = parseSetting(oncePerTick, 'boolean');
  if (typeof isOn === 'boolean') return isOn ? 'required' : 'never';
  throw new LockConfigurationError(
    `${label}: oncePerTick must be true or false, got ${JSON.stringify(oncePerTick)}.`,
  );
}

/** The largest `catchUp`, 24 days. The lock that marks a scheduled time as taken by one server can't last much longer than that. */
const MAX_CATCH_UP_MS = 24 * 24 * 3_600_000;

function catchUpWindowOf(
  label: string,
  catchUp: unknown,
  ticks: DeclaredJob['ticks'],
  whenUnavailable: unknown,
): number {
  const window = parseSetting(catchUp, 'duration');
  checkDuration(label, 'catchUp', window, { least: 1, most: MAX_CATCH_UP_MS });
  if (ticks === 'never') {
    throw new LockConfigurationError(
      `${label}: catchUp needs the ticks of the job. Remove oncePerTick: false.`,
    );
  }
  if (parseSetting(whenUnavailable, ['run']) === 'run') {
    throw new LockConfigurationError(
      `${label}: catchUp and whenUnavailable: 'run' contradict each other, because a tick that ran without its claim would run ` +
        'again. Drop one of them.',
    );
  }
  return window as number;
}
