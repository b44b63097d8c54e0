import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { StoreUrl } from '../../store-url.js';
import type { DriverSource } from './driver.js';

/** The option `ssl` of mysql2 for the TLS modes of MySQL's own client and of Prisma. */
const MYSQL_TLS = new Map<string, object | undefined>([
  ...['disabled', 'disable', 'preferred', 'prefer'].map((mode) => [mode, undefined] as const),
  ...['required', 'require', 'accept_invalid_certs'].map(
    (mode) => [mode, { rejectUnauthorized: false }] as const,
  ),
  ['verify_ca', {}],
  ...['verify_identity', 'verify_full', 'strict'].map((mode) => [mode, { verifyIdentity: true }] as const),
]);

/**
 * Reads what the drivers would get wrong in the URLs of managed services. pg lets `sslmode` replace the option `ssl` with its
 * certificate, and ignores Prisma's `schema`. mysql2 ignores `ssl-mode`, and would connect without TLS.
 *
 * Some settings only get a warning, because obeying them would move the locks of running applications, or lock those out.
 *
 * @throws {LockConfigurationError} the TLS mode is unknown.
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
    return {
      url: without(isDetailed ? ['sslmode', 'ssl'] : []),
      options,
      schema: query.get('schema') || undefined,
      warnings: ignoredByPg(options, {
        host,
        port: query.get('port') || port,
        user: query.get('user') || username,
        database,
      }),
    };
  }
  const names = ['ssl-mode', 'sslmode', 'sslMode', 'sslaccept'];
  // mysql2 takes no `true`.
  const usual = query.get('ssl') === 'true' ? 'verify_ca' : 'disabled';
  const mode = names.map((name) => query.get(name)).find(Boolean) ?? usual;
  const known = mode.toLowerCase().replace('-', '_');
  if (!MYSQL_TLS.has(known)) {
    throw new LockConfigurationError(
      'sqlLock: the ssl-mode of url must be DISABLED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY.',
    );
  }
  const ofMode = MYSQL_TLS.get(known);
  const source = { url: without(names), options: { ...options, ssl: ssl || ofMode } };
  if (!ssl || !('verifyIdentity' in Object(ofMode)) || 'verifyIdentity' in Object(ssl)) return source;
  const warning =
    "sqlLock: options.ssl replaces the TLS mode of the url, so the server's name is not checked. " +
    "If its certificate names the url's host, write ssl: { ca, verifyIdentity: true }.";
  return { ...source, warnings: [warning] };
}

/** Warns of each option for a part that the URL lacks, unless pg arrives at the same value without it. */
function ignoredByPg(options: object, parts: Readonly<Record<string, unknown>>): readonly string[] {
  const defaults: typeof parts = { host: 'localhost', port: '5432', database: parts['user'] };
  return Object.keys(parts)
    .filter((name) => {
      const given = !parts[name] && (options as Record<string, string | number | undefined>)[name];
      return given && String(given) !== (process.env[`PG${name.toUpperCase()}`] || defaults[name]);
    })
    .map(
      (name) =>
        `sqlLock: pg ignores options.${name} beside a url. Remove it, or put it into the url. ` +
        'A changed url can move the locks, so stop all servers for that.',
    );
}
