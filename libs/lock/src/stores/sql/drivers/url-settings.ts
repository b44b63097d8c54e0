import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { StoreUrl } from '../../store-url.js';
import type { DriverSource } from './driver.js';

/** Maps each TLS mode that a URL for MySQL's own client or for Prisma may have to the matching option `ssl` of mysql2. */
const MYSQL_TLS = new Map<string, object | undefined>([
  ...['disabled', 'disable', 'preferred', 'prefer'].map((mode) => [mode, undefined] as const),
  ...['required', 'require', 'accept_invalid_certs'].map(
    (mode) => [mode, { rejectUnauthorized: false }] as const,
  ),
  ['verify_ca', {}],
  ...['verify_identity', 'verify_full', 'strict'].map((mode) => [mode, { verifyIdentity: true }] as const),
]);

/**
 * Turns the `url` of `sqlLock()` into the settings of a driver. It corrects three things that the drivers get wrong in the URLs of managed
 * services:
 * - If the URL has `sslmode`, pg drops the option `ssl`, and so loses the certificate in that option.
 * - pg ignores Prisma's URL parameter `schema`.
 * - mysql2 ignores the URL parameter `ssl-mode`, and would connect without TLS.
 *
 * @throws {LockConfigurationError} the URL's TLS mode is unknown or can't be enforced, or pg would ignore the option `host`, `port` or
 *   `database`.
 */
export function sourceOfUrl(
  { kind, href, host, port, username, database }: StoreUrl,
  options: object = {},
): DriverSource & { readonly schema?: string; readonly warnings?: readonly string[] } {
  const [address = '', ...rest] = href.split('?');
  const query = new URLSearchParams(rest.join('?'));
  const { ssl } = options as { readonly ssl?: unknown };
  const without = (names: readonly string[]): string => {
    if (!names.some((name) => query.has(name))) return href;
    for (const name of names) query.delete(name);
    return `${address}?${query.toString().replaceAll('+', '%20')}`;
  };
  if (kind === 'postgres') {
    const isDetailed = typeof ssl === 'object' && ssl !== null;
    const user = query.get('user') || username;
    const ignored = ignoredByPg(options, { host, port: query.get('port') || port, database, user });
    // Throws if the options have a `host`, `port` or `database` that pg ignores because a URL is given. Starting to obey such an option
    // would be unsafe: during a rolling deployment, updated servers would lock in another database than the others.
    const place = ignored.find((name) => name !== 'user');
    if (place !== undefined) {
      throw new LockConfigurationError(
        `sqlLock: pg ignores options.${place} beside a url, so the locks would not be where that option says. To keep the ` +
          `locks where the url says, remove options.${place}. To move the locks, stop all servers, and put the option's ` +
          'value into the url.',
      );
    }
    return {
      url: without(isDetailed ? ['sslmode', 'ssl'] : []),
      options,
      schema: query.get('schema') || undefined,
      warnings: ignored.map(
        (name) => `sqlLock: pg ignores options.${name} beside a url. Remove it, or put it into the url.`,
      ),
    };
  }
  const names = ['ssl-mode', 'sslmode', 'sslMode', 'sslaccept'];
  // mysql2 rejects `ssl=true` in a URL, so that is treated as the TLS mode `verify_ca`.
  const usual = query.get('ssl') === 'true' ? 'verify_ca' : 'disabled';
  const mode = names.map((name) => query.get(name)).find(Boolean) ?? usual;
  const known = mode.toLowerCase().replace('-', '_');
  if (!MYSQL_TLS.has(known)) {
    throw new LockConfigurationError(
      'sqlLock: the ssl-mode of url must be DISABLED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY.',
    );
  }
  return { url: without(names), options: { ...options, ssl: joinedTls(MYSQL_TLS.get(known), ssl) } };
}

/**
 * Combines the TLS mode of a MySQL URL with the option `ssl`. The option wins, except that the server's name is still checked if the URL's
 * mode asks for that.
 */
function joinedTls(ofMode: object | undefined, ssl: unknown): unknown {
  if (!ssl || !('verifyIdentity' in Object(ofMode))) return ssl || ofMode;
  if (typeof ssl === 'object') return { ...ofMode, ...ssl };
  throw new LockConfigurationError(
    "sqlLock: the url asks to check the server's name, which mysql2 can't do with a named profile as options.ssl. " +
      "Replace the profile with options: { ssl: { ca } }, where ca is the CA certificate from your database's provider. To check only the certificate, and not the name, put ssl-mode=VERIFY_CA into the url.",
  );
}

/**
 * Returns the names of the options that pg would silently ignore because a URL is given, such as `port` beside a URL without a port. An
 * option isn't listed if ignoring it is harmless, because pg's default or its `PG…` environment variable has the same value.
 */
function ignoredByPg(options: object, parts: Readonly<Record<string, unknown>>): readonly string[] {
  const defaults: typeof parts = { host: 'localhost', port: '5432', database: parts['user'] };
  return Object.keys(parts).filter((name) => {
    const given = !parts[name] && (options as Record<string, string | number | undefined>)[name];
    return given && String(given) !== (process.env[`PG${name.toUpperCase()}`] || defaults[name]);
  });
}
