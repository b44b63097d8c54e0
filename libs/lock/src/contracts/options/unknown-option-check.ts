/** Rejects unknown and misplaced options, with advice for the usual mistakes. */
import { LockConfigurationError } from '../lock-error.js';

/** The name of every option of an interface: the compiler says when one is missing or too many. */
export type OptionNames<Options> = Readonly<Record<keyof Options, true>>;

/**
 * Advice on how to call a function such as `redisLock()`, for the errors of {@link checkKnownOptions}. Each is a sentence without its full
 * stop.
 */
export interface Usage {
  /** Shown if the function got a URL, a list or a client instead of its options. */
  readonly call: string;
  /** Shown if the options contain a connection setting, such as `host`. */
  readonly connection?: string;
}

/** What the clients of Redis, PostgreSQL and MySQL call the settings of a connection. */
const CONNECTION =
  /^(url|uri|type|host(name)?|port|path|socket(Path)?|family|user(name)?|password|db|database|tls|ssl|name|sentinel\w*|keyPrefix|connectionString)$/;

/**
 * Refuses unknown options, so that a misspelled one is not ignored. The message has no value, because that may be a secret.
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
  usage?: Usage,
): void {
  const given: unknown = options;
  const notOptions = (got: string): LockConfigurationError =>
    new LockConfigurationError(
      `${where}: the options must be an object, got ${got}.${sentence(usage?.call)}`,
    );
  if (typeof given === 'string' || typeof given === 'function') throw notOptions(`a ${typeof given}`);
  if (typeof given !== 'object' || given === null) throw notOptions(String(given));
  const unknown = Object.keys(given).find((name) => !Object.hasOwn(names, name));
  if (unknown === undefined) return;
  if (Array.isArray(given)) throw notOptions('an array');
  // The user wrote `strategy: redisLock` without calling it, so the module has called `redisLock` as a factory, with a `StrategyContext`.
  if (unknown === 'strategy' && 'get' in given) {
    throw new LockConfigurationError(`${where} must be called: write ${where}({ … }) instead of ${where}.`);
  }
  const isClient = ['duplicate', 'query'].some((method) => method in given && !Object.hasOwn(given, method));
  if (isClient) throw notOptions('a client');
  const connection = CONNECTION.test(unknown) ? usage?.connection : undefined;
  throw new LockConfigurationError(
    `${where}: there is no option "${unknown}".${sentence(connection)} The options are ` +
      `${Object.keys(names).join(', ')}${elsewhere && !connection ? `; ${elsewhere}` : ''}.`,
  );
}

function sentence(text: string | undefined): string {
  return text === undefined ? '' : ` ${text}.`;
}
