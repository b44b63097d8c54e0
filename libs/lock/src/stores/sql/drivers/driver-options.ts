import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { tlsOf } from '../../../contracts/settings.js';
import { type StoreUrl, UNSET_ADVICE } from '../../store-url.js';
import type { DriverSource } from './driver.js';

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

/** The options with the text of `ssl` read. The same object if there is none, because its settings may be renewed. */
export function withTls(options: object, kind: Kind): object {
  const { ssl: given } = options as Options;
  const read = tlsOf(given);
  // mysql2 takes no `true`.
  const ssl = read === true && kind === 'mysql' ? {} : read;
  return ssl === given ? options : { ...options, ssl };
}

/**
 * Lets each connection read the password from the application's own options, of which the source may have a copy. The last password
 * stays if the application deletes it, or reuses the object for another account.
 */
export function followPassword(
  source: DriverSource,
  options: object,
  kind: Kind,
  ofUrl?: string,
): DriverSource {
  const used = source.options as Options;
  // mysql2 would prefer a password that is added later to that of the URL.
  if (kind === 'mysql' && ofUrl !== undefined && !used['password']) return source;
  // Calls no getter, whose token may not exist yet.
  let last: unknown = Object.getOwnPropertyDescriptor(used, 'password')?.value;
  const password = (): unknown => {
    const now = (kind === 'mysql' ? { ...options } : options) as Options;
    const isSameAccount =
      used === options || ['user', 'host', 'port'].every((name) => now[name] === used[name]);
    return (last = (isSameAccount && now['password']) || last);
  };
  return { ...source, password };
}
