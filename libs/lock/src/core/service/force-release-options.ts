/**
 * Checks the options of `LockService.forceRelease`. A missing value, a wrong position or a misspelling of `token` throws, because a release
 * without a token takes the lock from every holder.
 */
import { LOCK_OPTIONS } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { printable } from '../../contracts/keys/lock-key.js';

/** The options of {@link LockService.forceRelease}. */
export interface ForceReleaseOptions {
  /** The `strategy` of the holder's call, if it has named one. */
  readonly strategy?: string;
  /**
   * Releases the lock only if its holder has this `lease.token`. The token may also be given as text or as a bigint. An explicit `token:
   * undefined` throws. Supported by `redisLock()`, `sqlLock()` and `memoryLock()`.
   *
   * @defaultValue all holders lose the lock
   */
  readonly token?: number | string | bigint | undefined;
  /** The `normalize` of the holder's call. */
  readonly normalize?: boolean | string;
}

/**
 * The options that `forceRelease` accepts without a `token`. Most are unused here, but an application may pass the same options object with
 * which it took the lock.
 */
const KNOWN_OPTIONS: readonly string[] = [
  ...Object.keys(LOCK_OPTIONS),
  'signal',
  'batch',
  'oncePerTick',
  'catchUp',
  'retryDelay',
];

/**
 * Whether the caller has passed `token`, and so wants to release only one holder. With a token, any other properties are allowed, because
 * the object may be a lease or the data of a job. Without a token, an unknown property may be a misspelled `token`.
 *
 * @throws {LockConfigurationError} the token is in the wrong place, or an option is unknown and there is no token.
 */
export function hasToken(options: ForceReleaseOptions): boolean {
  const isObject = typeof options === 'object' && options !== null && !Array.isArray(options);
  if (isObject && 'token' in options) return true;
  const unknown = isObject ? Object.keys(options).find((name) => !KNOWN_OPTIONS.includes(name)) : undefined;
  if (isObject && unknown === undefined) return false;
  const fault =
    unknown === undefined ? 'takes an object of options' : `has no option "${printable(unknown)}"`;
  throw new LockConfigurationError(
    `LockService.forceRelease ${fault}. Nothing was released. Write forceRelease(key, { token }), with the strategy and normalize of the holder's call if it has them.`,
  );
}

/**
 * Converts the option `token` to a number.
 *
 * @throws {LockConfigurationError} the token is neither a whole number nor a string of digits.
 */
export function readToken(key: string, token: unknown): number {
  const isText = typeof token === 'string';
  const isNumber = typeof token === 'number' || typeof token === 'bigint';
  if ((isText || isNumber) && /^\d+$/.test(String(token)) && Number.isSafeInteger(Number(token)))
    return Number(token);
  const isPlain = isNumber || token === undefined || token === null;
  const got = isText ? `"${printable(token)}"` : isPlain ? String(token) : `a value of type ${typeof token}`;
  throw new LockConfigurationError(
    `LockService.forceRelease: the token for "${key}" must be a whole number or its digits, but is ${got}. Nothing was released. ` +
      "Pass the holder's lease.token. To take the lock from any holder, leave the option out.",
    { key },
  );
}

export function tokensUnchecked(key: string): LockConfigurationError {
  return new LockConfigurationError(
    `The strategy that locks "${key}" doesn't check tokens, so forceRelease could free the wrong holder. Nothing was released. ` +
      'Use redisLock() or sqlLock() for this key, or implement forceReleaseByToken in your own strategy or store.',
    { key },
  );
}
