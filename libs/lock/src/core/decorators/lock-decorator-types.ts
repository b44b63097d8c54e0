/** The types of `@DistributedLock`, which make the compiler reject a method that doesn't fit its key or its options. */
import type { LockOptions } from '../../contracts/options/lock-options.js';
import type { LockBusyError } from '../../contracts/lock-error.js';

/**
 * What is locked: a template such as `'stock:<id>'`, several of them, or a function of the method's arguments.
 *
 * What a function returns is taken as it is: escape what comes from outside with `escapeSegment(value)`.
 *
 * @publicApi
 */
export type LockKey = string | readonly string[] | LockKeyFunction;

/** Makes the key, or several, from the arguments of the call. */
export type LockKeyFunction = (...args: never[]) => string | readonly string[];

/** What to do when the lock is busy. A function is given the error and the method's arguments, and answers instead. */
export type WhenBusy = 'throw' | 'skip' | ((error: LockBusyError, ...args: never[]) => unknown);

/**
 * The options of a locked method.
 *
 * @publicApi
 */
export interface MethodLockOptions<Busy extends WhenBusy = WhenBusy> extends Omit<LockOptions, 'whenBusy'> {
  /**
   * What to do when the lock stays busy for the whole `waitTime`:
   * - 'throw' rejects with a `LockBusyError`.
   * - 'skip' resolves to undefined without running the method. `waitTime` is then 0 unless given, because a job that waited could run right
   *   after another server's run. With `typeormLock()`, the call still waits for a connection, and throws if it gets none.
   * - A function gets the error and the method's arguments, and returns the call's result. If the method returns a literal type, write `as
   *   const`: `() => 'busy' as const`.
   *
   * @defaultValue 'throw'
   */
  readonly whenBusy?: Busy;
}

/** The value of `batch`, as a number or as text. */
export type BatchSize = number | string | undefined;

/** The option of a method that takes a list and returns a list. */
export interface BatchOption<Size extends BatchSize = BatchSize> {
  /**
   * Let waiting calls share one run of up to this many items. The last parameter is the list, and the method returns one result
   * per item, in their order. Each caller gets its own part of the results.
   *
   * The method runs in no caller's async context, so a tenant or user must be an argument, or a part of each item.
   *
   * @defaultValue none
   */
  readonly batch?: Size;
}

/** A method decorator that fits only methods which can be locked in this way. */
export type LockDecorator<Key extends LockKey, Busy extends WhenBusy, Size extends BatchSize = undefined> = <
  Method extends AnyMethod,
>(
  target: object & { readonly prototype?: never },
  propertyKey: string | symbol,
  descriptor: TypedPropertyDescriptor<Method> & Lockable<Method, Key, Busy> & Batchable<Method, Size>,
) => void;

type AnyMethod = (...args: never[]) => unknown;

/**
 * Checks at compile time that a method can be locked. The result is `unknown` if it can, and otherwise a sentence that appears in the
 * compiler's error. A plain function signature can't do this check, because it misjudges optional parameters and key functions with wider
 * parameter types.
 */
type Lockable<Method extends AnyMethod, Key extends LockKey, Busy extends WhenBusy> = [
  ReturnType<Method>,
] extends [PromiseLike<unknown>]
  ? Key extends string | readonly string[]
    ? AnswersBusy<Method, Busy>
    : Key extends (...args: Parameters<Method>) => string | readonly string[]
      ? AnswersBusy<Method, Busy>
      : 'The parameters of the key function must take the arguments of the method'
  : 'A locked method must return a Promise';

/**
 * Checks at compile time that a method with the option `batch` takes a list and returns a list. The result is `unknown` if it does, and
 * otherwise an error sentence. The check is skipped if `Size` is the whole union {@link BatchSize}, because such options may have no
 * `batch` at all.
 */
type Batchable<Method extends AnyMethod, Size extends BatchSize> = [Size] extends [undefined]
  ? unknown
  : number | string extends Size
    ? unknown
    : Parameters<Method> extends readonly [...unknown[], readonly unknown[]]
      ? [Awaited<ReturnType<Method>>] extends [readonly unknown[] | undefined]
        ? [Awaited<ReturnType<Method>>] extends [undefined]
          ? ResultsMissing
          : unknown
        : ResultsMissing
      : 'The last parameter of a method with batch must be its list, as in sell(id: number, orders: Order[])';

type ResultsMissing = 'A method with batch must return one result per item, as in Promise<Sale[]>';

/**
 * Checks at compile time that the option `whenBusy` fits the method's return type. The result is `unknown` if it fits, and otherwise an
 * error sentence. Without the option, `Busy` is the whole union {@link WhenBusy}, and the check is skipped.
 */
type AnswersBusy<Method extends AnyMethod, Busy extends WhenBusy> = WhenBusy extends Busy
  ? unknown
  : 'skip' extends Busy
    ? undefined extends Awaited<ReturnType<Method>>
      ? unknown
      : 'A method that is skipped resolves to undefined: its return type must say so, as in Promise<Stock | undefined>'
    : Busy extends 'throw' | BusyAnswer<Method>
      ? unknown
      : 'The function in whenBusy must take the error and the arguments of the method, and answer what the method answers. Write literals with `as const`';

type BusyAnswer<Method extends AnyMethod> = (
  error: LockBusyError,
  ...args: Parameters<Method>
) => Awaited<ReturnType<Method>> | PromiseLike<Awaited<ReturnType<Method>>>;
