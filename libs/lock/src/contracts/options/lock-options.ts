/** The options of a lock: their types, their defaults, and the checks of their values. */
import { MAX_TIMER_MS } from '../../utils/with-timeout.js';
import { LockConfigurationError, LockError, type LockBusyError } from '../lock-error.js';
import type { OptionNames } from './unknown-option-check.js';
import {
  parseSettings,
  isUnset,
  unquoted,
  parseSetting,
  withGettersOf,
  type SettingKinds,
  type Settings,
} from './text-settings.js';

/** The options of a lock. Durations are milliseconds, or text such as `'30s'` and `'5m'`. */
export interface LockOptions<Result = unknown> {
  /**
   * The name of a strategy of `forRoot`. Two strategies for one key do not exclude each other, so all methods that lock a
   * key need the same one.
   *
   * @defaultValue the strategy whose `resources` hold the key's first segment, else the default one
   */
  readonly strategy?: string;
  /**
   * How long to wait for the lock, in milliseconds or as text such as `'30s'`. 0 tries once, `Infinity` waits for ever. The
   * longer calls wait, the more of them can pile up. With `typeormLock()`, even 0 waits for a connection while other calls
   * use all `maxConnections`.
   *
   * @defaultValue 5000 (5 seconds)
   */
  readonly waitTime?: number;
  /**
   * How long a crashed, paused or disconnected holder blocks others, in milliseconds or as text such as `'30s'`. Renewed while
   * the method runs, so it does not limit the work. Shorter: others go on sooner after a crash. Longer: the holder survives
   * longer pauses and network faults.
   *
   * @defaultValue 10000 (10 seconds)
   */
  readonly ttl?: number;
  /**
   * Abort the lease's signal and release the lock after this long, even if the method still runs.
   *
   * @defaultValue none
   */
  readonly holdAtMost?: number;
  /**
   * Keep the lock at least this long after it was taken, even if the method is done sooner or throws. With
   * `whenBusy: 'skip'`, the method then runs at most once in that time. Under `@Cron` or `@Interval`, `@ExclusiveJob` doesn't need it.
   *
   * @defaultValue 0
   */
  readonly holdAtLeast?: number;
  /**
   * What to do if the lock stays busy for the whole `waitTime`:
   * - `'throw'`: throw a `LockBusyError`.
   * - `'skip'`: don't run the method, and resolve to undefined. `waitTime` then defaults to 0, or a quick job would run twice.
   * - a function: call it instead of the method, and return its result.
   *
   * With `typeormLock()`, even `'skip'` waits for a database connection, and throws if it gets none.
   *
   * @defaultValue 'throw'
   */
  readonly whenBusy?: 'throw' | 'skip' | ((error: LockBusyError) => Result | Promise<Result>);
  /**
   * What to do if the method finishes, but its lock was lost while it ran:
   * - `'throw'`: throw a `LockLostError` that carries the method's result. If the method had stored nothing before the loss, its writes
   *   through a supported ORM are also rejected.
   * - `'ignore'`: return the result.
   *
   * A call with a transaction is always rolled back, and throws.
   *
   * @defaultValue 'throw'
   */
  readonly whenLost?: 'throw' | 'ignore';
  /**
   * What to do when the store can't be reached, does not answer within `waitTime`, or has no free connection. 'throw'
   * fails with a `LockUnavailableError`. 'run' runs the work without the lock, with an event and a warning each time.
   *
   * @defaultValue 'throw'
   */
  readonly whenUnavailable?: 'throw' | 'run';
  /**
   * Run the method in a database transaction that is committed before the lock is released: true, or the name of a data
   * source. Needs `transactions` in `forRoot`, except with `typeormLock()`, whose calls always have a transaction.
   * Your own transaction inside the method becomes a savepoint, which commits only when the method returns.
   *
   * @defaultValue false
   */
  readonly transaction?: boolean | string;
  /**
   * Classes of errors that don't roll the method's writes back, such as `[BadRequestException]`. If the method throws one of them, or
   * a subclass, its writes are committed, its `afterCommit()` work runs, and then the caller gets the error. If the commit fails, the
   * caller gets that failure instead. A `LockError` always rolls back. A transaction that your code begins, such as that of
   * `@Transactional()`, still rolls back its own writes. It can't be in the module's `defaults`.
   *
   * @defaultValue []
   */
  readonly noRollbackFor?: readonly (abstract new (...args: never[]) => unknown)[];
  /**
   * How many calls may hold the lock at the same time. If calls have different limits, the lowest among the new call and the current
   * holders applies.
   *
   * A limit above 1 can't be combined with `transaction`. It needs `redisLock()`, or `memoryLock()`, which locks within one process only.
   *
   * @defaultValue 1
   */
  readonly limit?: number;
  /**
   * Makes this a read lock. Any number of `shared` calls can hold the lock together, but never together with an exclusive call. Set it on
   * readers, and not on writers. The strategy must support the option `limit`.
   *
   * @defaultValue false
   */
  readonly shared?: boolean;
  /**
   * Whether different spellings of a value share one lock, such as `'007'` and `'7'`, or `'Ann'` and `'ann'`. This covers letter case,
   * leading zeros, surrounding spaces and the spelling of UUIDs. A long generated id, such as Stripe's, keeps its case.
   *
   * With `false`, the key is locked as it was typed, except that UUIDs are lower-cased. All calls for a key must use the same setting, or
   * they don't exclude each other. A key that `typeormLock()` maps to an entity's row is one lock with either setting.
   *
   * @defaultValue true
   */
  readonly normalize?: boolean;
}

/** What `forRoot` may set for every lock of the application. */
export type LockDefaults = Pick<
  LockOptions,
  | 'waitTime'
  | 'ttl'
  | 'holdAtMost'
  | 'holdAtLeast'
  | 'whenLost'
  | 'whenUnavailable'
  | 'transaction'
  | 'normalize'
>;

/** The defaults that `LockModule` applies to the options of every lock. */
export interface ApplicationDefaults extends LockDefaults {
  /**
   * Whether a data source has this name. The option `transaction` takes a boolean as text or a data source's name, so `'on'` or `'1'` could
   * be either.
   */
  readonly isDataSource?: (word: string) => boolean;
}

/** {@link LockOptions} with every default filled in. */
export interface ResolvedLockOptions extends Required<
  Omit<LockOptions, 'strategy' | 'holdAtMost' | 'limit' | 'shared' | 'noRollbackFor'>
> {
  readonly noRollbackFor: LockOptions['noRollbackFor'];
  readonly strategy: string | undefined;
  readonly holdAtMost: number | undefined;
  /** How many calls may hold the lock together. Undefined for an exclusive lock, and `Infinity` for a shared one. */
  readonly limit: number | undefined;
}

/** The defaults of {@link LockOptions}. */
export const LOCK_DEFAULTS = {
  waitTime: 5_000,
  ttl: 10_000,
  holdAtLeast: 0,
  whenBusy: 'throw',
  whenLost: 'throw',
  whenUnavailable: 'throw',
  transaction: false,
} as const;

/** Adds the defaults of the module, then those of the library. The options must have been checked before. */
export function resolveLockOptions(
  options: LockOptions,
  defaults: ApplicationDefaults = {},
): ResolvedLockOptions {
  const { whenBusy = LOCK_DEFAULTS.whenBusy } = options;
  const waitTime = whenBusy === 'skip' ? 0 : (defaults.waitTime ?? LOCK_DEFAULTS.waitTime);
  const limit = limitOf(options);
  // A lock with several holders can't have a transaction, so the module's default for `transaction` doesn't apply to it.
  const transaction = options.transaction ?? (limit === undefined ? defaults.transaction : undefined);
  // The fields are copied one by one, because every call comes here, and spreads cost microseconds.
  return {
    strategy: options.strategy,
    waitTime: options.waitTime ?? waitTime,
    ttl: options.ttl ?? defaults.ttl ?? LOCK_DEFAULTS.ttl,
    holdAtMost: options.holdAtMost ?? defaults.holdAtMost,
    holdAtLeast: options.holdAtLeast ?? defaults.holdAtLeast ?? LOCK_DEFAULTS.holdAtLeast,
    whenBusy,
    whenLost: options.whenLost ?? defaults.whenLost ?? LOCK_DEFAULTS.whenLost,
    whenUnavailable: options.whenUnavailable ?? defaults.whenUnavailable ?? LOCK_DEFAULTS.whenUnavailable,
    transaction: transactionOf(transaction, defaults) ?? LOCK_DEFAULTS.transaction,
    noRollbackFor: options.noRollbackFor,
    limit,
    normalize: options.normalize ?? defaults.normalize ?? true,
  };
}

/** Turns a `transaction` such as `'0'` or `'on'` into a boolean. Any other text is the name of a data source, and stays. */
export function transactionOf(
  given: LockOptions['transaction'],
  { isDataSource }: ApplicationDefaults = {},
): LockOptions['transaction'] {
  if (typeof given !== 'string') return given;
  const read = parseSetting(given, 'boolean');
  return typeof read === 'boolean' && !isDataSource?.(given) ? read : given;
}

/** The `limit` for a `LockRequest`: undefined for an exclusive lock, and `Infinity` for a shared one. */
export function limitOf({ limit, shared }: Pick<LockOptions, 'limit' | 'shared'>): number | undefined {
  if (shared === true) return Infinity;
  return limit === 1 ? undefined : limit;
}

/**
 * Parses the lock options that were given as text, such as `'30s'`, and validates all options.
 *
 * @param listed - the option names that the error for an unknown option suggests. Other lock options are still accepted, because an
 *   application may pass the same object to several kinds of calls.
 * @throws {LockConfigurationError} as {@link checkLockOptions}.
 */
export function readLockOptions<Options extends LockOptions>(
  settings: Settings<Options>,
  where: string,
  listed: OptionList = LOCK_OPTIONS,
): Options {
  let options = parseSettings<LockOptions>(settings, KINDS);
  if (typeof options?.transaction === 'string') {
    const transaction = readTransaction(options.transaction, where);
    if (transaction !== options.transaction) options = withGettersOf(options, { ...options, transaction });
  }
  checkLockOptions(options, where, listed);
  if (mayMeanSeconds(options) && /[a-z]/i.test(String(settings.waitTime)))
    options = withGettersOf(options, { ...options, [WAIT_HAS_UNIT]: true });
  return options as Options;
}

/**
 * A mark on options whose short `waitTime` was written with a unit, such as `'30ms'`. For a plain `30`, the `LockBusyError` hints that the
 * user may have meant seconds. This mark turns that hint off. It is a symbol property, so that copies of the options keep it.
 */
const WAIT_HAS_UNIT = Symbol('waitTime has a unit');

/**
 * Whether the user has probably meant `waitTime` as seconds, although the library reads it as milliseconds. True for a whole number from 1
 * to 60 without a unit.
 */
export function mayMeanSeconds(options: Pick<LockOptions, 'waitTime'>): boolean {
  const { waitTime = 0 } = options;
  return waitTime >= 1 && waitTime <= 60 && Number.isInteger(waitTime) && !(WAIT_HAS_UNIT in options);
}

/**
 * Parses the option `transaction` if it is the text `'true'` or `'false'`. Other words, such as `'on'`, could be the name of a data source.
 * So {@link transactionOf} parses those later, when the data sources are known.
 */
function readTransaction(typed: string, where: string): boolean | string {
  const text = unquoted(typed);
  if (text === '') {
    throw new LockConfigurationError(
      `${where}: transaction is empty, and a guess could run the method without one. Set it to true, false or the name of a data source.`,
    );
  }
  return /^(true|false)$/i.test(text) ? text.toLowerCase() === 'true' : text;
}

/**
 * Validates the options of a lock, such as `waitTime` and `ttl`.
 *
 * @param where - what the options were given to, for the message: `StockService.decrease`, or `LockModule.forRoot({ defaults })`.
 * @throws {LockConfigurationError} an option is unknown, out of its range, or contradicts another.
 */
export function checkLockOptions(
  options: LockOptions,
  where: string,
  listed: OptionList = LOCK_OPTIONS,
): void {
  checkKnown(options, where, LOCK_OPTIONS, listed);
  for (const [name, check] of CHECK_LIST) {
    const value = options[name];
    if (value !== undefined) check(where, name, value);
  }
  if (options.limit !== undefined && options.shared === true) {
    throw new LockConfigurationError(
      `${where}: limit and shared contradict each other, because shared: true allows any number of calls. Drop one of them.`,
    );
  }
  const transaction = transactionOf(options.transaction);
  checkCombinations(transaction === options.transaction ? options : { ...options, transaction }, where);
}

/** Parses and validates the `defaults` of `LockModule`. Rejects the options that can only be set on a method. */
export function readLockDefaults(defaults: Settings<LockDefaults>, where: string): LockDefaults {
  checkKnown(defaults, where, DEFAULTS);
  return readLockOptions<LockDefaults>(defaults, where);
}

/**
 * Rejects options that contradict each other, such as a `holdAtLeast` above `holdAtMost`. It runs twice: for a method's own options, and
 * again after the module's defaults were added.
 *
 * @throws {LockConfigurationError} two options contradict each other.
 */
export function checkCombinations(options: LockOptions | ResolvedLockOptions, where: string): void {
  const { holdAtLeast, holdAtMost, whenUnavailable, transaction } = options;
  if (holdAtLeast !== undefined && holdAtMost !== undefined && holdAtLeast > holdAtMost) {
    refuse(where, 'holdAtLeast', holdAtLeast, `must not be above holdAtMost, which is ${holdAtMost}`);
  }
  if (whenUnavailable === 'run' && transaction !== undefined && transaction !== false) {
    throw new LockConfigurationError(
      `${where}: whenUnavailable: 'run' and transaction contradict each other, because without the lock nothing fences the ` +
        "transaction. Leave whenUnavailable at 'throw', or drop the transaction option.",
    );
  }
  if (limitOf(options) !== undefined && transaction !== undefined && transaction !== false) {
    throw new LockConfigurationError(
      `${where}: a lock with limit or shared can't have a transaction, because the database refuses the writes of a holder ` +
        'once a later one has written. Set transaction: false, or make the lock exclusive.',
    );
  }
}

/** The options that can be defaults of the module. */
const DEFAULTS: OptionNames<LockDefaults> = {
  waitTime: true,
  ttl: true,
  holdAtMost: true,
  holdAtLeast: true,
  whenLost: true,
  whenUnavailable: true,
  transaction: true,
  normalize: true,
};

/** The options that `@ExclusiveJob` shares with `@DistributedLock` and `LockService.run`. */
export const COMMON_OPTIONS: OptionNames<Omit<LockOptions, 'whenBusy' | 'limit' | 'shared'>> = {
  ...DEFAULTS,
  strategy: true,
  noRollbackFor: true,
};

export const LOCK_OPTIONS: OptionNames<LockOptions> = {
  ...COMMON_OPTIONS,
  whenBusy: true,
  limit: true,
  shared: true,
};

/** The names of the options that one decorator or method accepts. */
export type OptionList = Readonly<Record<string, true>>;

const CHOICES = { whenLost: ['throw', 'ignore'], whenUnavailable: ['throw', 'run'] } as const;

/**
 * The type to which each option is parsed if it is given as text. `strategy` stays text, and {@link readTransaction} parses `transaction`.
 */
const KINDS: Required<SettingKinds<Omit<LockOptions, 'strategy' | 'transaction' | 'noRollbackFor'>>> = {
  ...CHOICES,
  whenBusy: ['throw', 'skip'],
  waitTime: 'duration',
  ttl: 'duration',
  holdAtMost: 'duration',
  holdAtLeast: 'duration',
  limit: 'number',
  shared: 'boolean',
  normalize: 'boolean',
};

/** Throws if the value of an option is wrong. It is called only for options that are set. */
type Check = (where: string, name: string, value: unknown) => void;

/** The check of each option. Of several wrong options, the error names the first in this order. */
const CHECKS: Readonly<Record<keyof LockOptions, Check>> = {
  waitTime: durationIn({ infinite: true }),
  ttl: durationIn({ least: 100, most: 86_400_000 }),
  holdAtMost: durationIn({ least: 1 }),
  holdAtLeast: durationIn({}),
  whenLost: oneOf(CHOICES.whenLost),
  whenUnavailable: oneOf(CHOICES.whenUnavailable),
  whenBusy: checkWhenBusy,
  strategy: checkStrategy,
  transaction: checkTransaction,
  noRollbackFor: checkErrorClasses,
  normalize: checkSwitch,
  limit: checkLimit,
  shared: checkSwitch,
};

const CHECK_LIST = Object.entries(CHECKS) as readonly [keyof LockOptions, Check][];

/** What other lock libraries call these options, so that the error about an unknown option can name the right one. */
const NAMES_IN_OTHER_LIBRARIES = new Map([
  ['leaseTime', 'holdAtMost'],
  ['lockAtMostFor', 'ttl'],
  ['lockAtLeastFor', 'holdAtLeast'],
  ['lockWatchdogTimeout', 'ttl'],
  ['duration', 'ttl'],
  ['expiry', 'ttl'],
  ['timeout', 'waitTime'],
  ['wait', 'waitTime'],
  ['permits', 'limit'],
  ['concurrency', 'limit'],
  ['dontRollbackOn', 'noRollbackFor'],
]);

function checkKnown(options: object, where: string, known: OptionList, listed: OptionList = known): void {
  if (typeof options !== 'object' || options === null) {
    throw new LockConfigurationError(
      `${where}: the options of a lock must be an object, got ${String(options)}.`,
    );
  }
  for (const name of Object.keys(options)) {
    if (Object.hasOwn(known, name)) continue;
    const here = NAMES_IN_OTHER_LIBRARIES.get(name) ?? '';
    const hint = Object.hasOwn(listed, here)
      ? `It is called "${here}" here.`
      : `The options are ${Object.keys(listed).join(', ')}.`;
    throw new LockConfigurationError(
      Object.hasOwn(LOCK_OPTIONS, name)
        ? `${where}: ${name} can't be a default, because it changes what a single method promises. Set it on the method.`
        : `${where}: there is no option "${name}". ${hint}`,
    );
  }
}

interface DurationLimits {
  readonly least?: number;
  readonly most?: number;
  /** Whether the duration may also be `Infinity`. */
  readonly infinite?: true;
}

/**
 * Validates a duration option.
 *
 * @throws {LockConfigurationError} the value is not a number of milliseconds within the limits.
 */
export function checkDuration(
  where: string,
  name: string,
  value: unknown,
  { least = 0, most = MAX_TIMER_MS, infinite }: DurationLimits = {},
): void {
  if (infinite && value === Infinity) return;
  if (typeof value === 'number' && value >= least && value <= most) return;
  const hint = typeof value === 'string' ? ", or text such as '5000', '30s' or '5m'" : '';
  refuse(
    where,
    name,
    value,
    `must be a number of milliseconds from ${least} to ${most}${infinite ? ', or Infinity' : ''}${hint}`,
  );
}

/** Parses and validates a duration that is a number of milliseconds, or text such as `'30s'`. Returns milliseconds. */
export function readDuration(where: string, name: string, typed: number | string): number {
  const value = parseSetting(typed, 'duration') ?? typed;
  checkDuration(where, name, value);
  return value as number;
}

/** Parses and validates an optional duration, such as `'30s'`. Returns milliseconds, or undefined if the option is unset or empty. */
export function readOptionalDuration(
  where: string,
  name: string,
  typed: number | string | undefined,
): number | undefined {
  return isUnset(typed) ? undefined : readDuration(where, name, typed as number | string);
}

function durationIn(limits: DurationLimits): Check {
  return (where, name, value) => checkDuration(where, name, value, limits);
}

function oneOf(choices: readonly string[]): Check {
  return (where, name, value) => {
    if (choices.includes(value as string)) return;
    refuse(where, name, value, `must be ${choices.map((choice) => `'${choice}'`).join(' or ')}`);
  };
}

function checkWhenBusy(where: string, name: string, value: unknown): void {
  if (value === 'throw' || value === 'skip' || typeof value === 'function') return;
  refuse(where, name, value, "must be 'throw', 'skip' or a function that answers instead");
}

function checkStrategy(where: string, name: string, value: unknown): void {
  if (typeof value === 'string' && value !== '') return;
  refuse(where, name, value, 'must be the name of a strategy in LockModule.forRoot({ strategies })');
}

function checkTransaction(where: string, name: string, value: unknown): void {
  if (typeof value === 'boolean' || (typeof value === 'string' && value !== '')) return;
  refuse(where, name, value, 'must be true, false or the name of a data source');
}

function checkErrorClasses(where: string, name: string, value: unknown): void {
  const isClass = (type: unknown): boolean =>
    typeof type === 'function' && typeof type.prototype === 'object';
  if (!Array.isArray(value) || !value.every(isClass))
    refuse(where, name, value, 'must be an array of classes, such as [BadRequestException]');
  const own = (value as readonly { name: string; prototype: object }[]).find(
    ({ prototype }) => prototype === LockError.prototype || prototype instanceof LockError,
  );
  if (own !== undefined)
    throw new LockConfigurationError(
      `${where}: ${name} can't list ${own.name}, because a LockError interrupts the method in the middle of its work. To keep the ` +
        'writes anyway, catch that error in the method, and throw an error of your own.',
    );
}

function checkSwitch(where: string, name: string, value: unknown): void {
  if (typeof value !== 'boolean') refuse(where, name, value, 'must be true or false');
}

function checkLimit(where: string, name: string, value: unknown): void {
  if (Number.isSafeInteger(value) && (value as number) >= 1) return;
  const hint = value === Infinity ? ' (shared: true is for any number)' : '';
  refuse(where, name, value, `must be a whole number from 1${hint}`);
}

function refuse(where: string, option: string, value: unknown, rule: string): never {
  const shown =
    typeof value === 'string' ? `'${value}'` : typeof value === 'function' ? 'a function' : String(value);
  throw new LockConfigurationError(`${where}: ${option} ${rule}, got ${shown}.`);
}
