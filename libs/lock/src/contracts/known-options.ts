import { LockConfigurationError } from './lock-error.js';

/** The name of every option of an interface: the compiler says when one is missing or too many. */
export type OptionNames<Options> = Readonly<Record<keyof Options, true>>;

/**
 * Refuses unknown options, so that a misspelled one is not ignored.
 *
 * @param where - what the options were given to, for the message: `redisLock`.
 * @param elsewhere - a hint about options that are set in another place.
 * @throws {LockConfigurationError} the options are no object, or one of them is unknown.
 */
export function checkKnownOptions<Options extends object>(
  where: string,
  options: Options,
  names: OptionNames<Options>,
  elsewhere = 'waitTime, ttl and their like belong to the method, or into defaults of LockModule.forRoot',
): void {
  const given: unknown = options;
  if (typeof given !== 'object' || given === null) {
    // A string may be a password, or an address with one.
    const hint = Object.hasOwn(names, 'url') ? `. Write ${where}({ url })` : '';
    const got =
      typeof given === 'string'
        ? `a string${hint}`
        : typeof given === 'function'
          ? `a function${Object.hasOwn(names, 'strategies') ? `. Write ${where}({ strategy })` : ''}`
          : String(given);
    throw new LockConfigurationError(`${where}: the options must be an object, got ${got}.`);
  }
  const unknown = Object.keys(given).find((name) => !Object.hasOwn(names, name));
  if (unknown === undefined) return;
  // The module has called it in place of the factory that it returns.
  if (unknown === 'strategy' && 'get' in given) {
    throw new LockConfigurationError(`${where} must be called: write ${where}({ … }) instead of ${where}.`);
  }
  throw new LockConfigurationError(
    `${where}: there is no option "${unknown}". There are ${Object.keys(names).join(', ')}${elsewhere && `; ${elsewhere}`}.`,
  );
}
