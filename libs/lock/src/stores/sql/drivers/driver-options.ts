/**
 * Checks and corrects the `options` that a user of `sqlLock()` gives for `pg` or `mysql2`. A driver ignores an option that it doesn't know,
 * and would then connect to localhost.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { tlsOf } from '../../../contracts/options/text-settings.js';
import { type StoreUrl, UNSET_ADVICE } from '../../store-url.js';

type Options = Readonly<Record<string, unknown>>;
type Kind = StoreUrl['kind'];

/** How each driver names a URL. It ignores the other names, and dials localhost. */
const OWN_URL: Partial<Record<Kind, string>> = { postgres: 'connectionString', mysql: 'uri' };
const URLS = ['url', 'connectionString', 'uri'];
const ADDRESSES = ['host', 'socketPath', 'stream', ...URLS];

/** Whether options of a driver say where the database is. */
export function namesServer(options: object): boolean {
  return ADDRESSES.some((name) => Boolean((options as Options)[name]));
}

/** @throws {LockConfigurationError} the only address in the options has no value, so the driver would dial localhost. */
export function refuseUnsetAddress(options: object): void {
  const unset = ADDRESSES.find((name) => name in options);
  if (unset === undefined || namesServer(options)) return;
  throw new LockConfigurationError(`sqlLock: options.${unset} is not set. ${UNSET_ADVICE}.`);
}

/** A URL among the options that the driver would ignore or can't read, and the other options. */
export function urlAmong(
  options: object,
  kind: Kind | undefined,
): { readonly name: string; readonly url: unknown; readonly others: object } | undefined {
  // The error of mysql2 would have the password.
  const isUnreadable = kind === 'mysql' && !URL.canParse(String((options as Options)['uri']));
  const name = URLS.find(
    (each) => (isUnreadable || each !== (kind && OWN_URL[kind])) && (options as Options)[each],
  );
  if (name === undefined) return undefined;
  const { [name]: url, ...others } = options as Options;
  return { name, url, others };
}

/**
 * Parses an `ssl` option that is given as text. Without such a text it returns the same object, because the application may renew the
 * settings in that object.
 */
export function withTls(options: object, kind: Kind): object {
  const { ssl: given } = options as Options;
  const read = tlsOf(given);
  // mysql2 takes no `true`.
  const ssl = read === true && kind === 'mysql' ? {} : read;
  return ssl === given ? options : { ...options, ssl };
}
