/**
 * Checks and corrects the `options` that a user of `sqlLock()` gives for `pg` or `mysql2`. A driver ignores an option that it doesn't know,
 * and would then connect to localhost.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { tlsOf } from '../../../contracts/options/text-settings.js';
import { type StoreUrl, UNSET_ADVICE } from '../../store-url.js';

type Options = Readonly<Record<string, unknown>>;
type Kind = StoreUrl['kind'];

/** The name of the option in which each driver expects a URL. A driver ignores a URL under any other name, and connects to localhost. */
const OWN_URL: Partial<Record<Kind, string>> = { postgres: 'connectionString', mysql: 'uri' };
const URLS = ['url', 'connectionString', 'uri'];
const ADDRESSES = ['host', 'socketPath', 'stream', ...URLS];

/** Whether options of a driver say where the database is. */
export function namesServer(options: object): boolean {
  return ADDRESSES.some((name) => Boolean((options as Options)[name]));
}

/**
 * Rejects options whose address is there but empty, such as `host: undefined` from an unset environment variable. The driver would silently
 * connect to localhost.
 *
 * @throws {LockConfigurationError} the options name an address, but none has a value.
 */
export function refuseUnsetAddress(options: object): void {
  const unset = ADDRESSES.find((name) => name in options);
  if (unset === undefined || namesServer(options)) return;
  throw new LockConfigurationError(`sqlLock: options.${unset} is not set. ${UNSET_ADVICE}.`);
}

/**
 * Finds a URL in the driver's options that the driver would ignore or can't parse, such as `url` where pg expects `connectionString`.
 * Returns the option's name, the URL and the remaining options.
 */
export function urlAmong(
  options: object,
  kind: Kind | undefined,
): { readonly name: string; readonly url: unknown; readonly others: object } | undefined {
  // An unparsable `uri` must not reach mysql2, because mysql2's error message would contain the password.
  const isUnreadable = kind === 'mysql' && !URL.canParse(String((options as Options)['uri']));
  const name = URLS.find(
    (each) => (isUnreadable || each !== (kind && OWN_URL[kind])) && (options as Options)[each],
  );
  if (name === undefined) return undefined;
  const { [name]: url, ...others } = options as Options;
  return { name, url, others };
}

/**
 * Parses an `ssl` option that is given as a string, such as `'true'`. If nothing needs to change, it returns the same `options` object and
 * not a copy, because the application may update that object later.
 */
export function withTls(options: object, kind: Kind): object {
  const { ssl: given } = options as Options;
  const read = tlsOf(given);
  // mysql2 rejects `ssl: true`, so it gets an empty object, which also turns TLS on.
  const ssl = read === true && kind === 'mysql' ? {} : read;
  return ssl === given ? options : { ...options, ssl };
}
