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
 * @throws {LockConfigurationError} the TLS mode is unknown.
 */
export function sourceOfUrl(
  { kind, href }: StoreUrl,
  options: object = {},
): DriverSource & { readonly schema?: string } {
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
    };
  }
  const names = ['ssl-mode', 'sslmode', 'sslMode', 'sslaccept'];
  const mode = names.map((name) => query.get(name)).find(Boolean) ?? 'disabled';
  const known = mode.toLowerCase().replace('-', '_');
  if (!MYSQL_TLS.has(known)) {
    throw new LockConfigurationError(
      'sqlLock: the ssl-mode of url must be DISABLED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY.',
    );
  }
  return { url: without(names), options: { ...options, ssl: ssl || MYSQL_TLS.get(known) } };
}
