import { Cluster } from 'ioredis';
import type { StoreUrl } from '../stores/store-url.js';
import { redisLock, type RedisLockOptions } from '../stores/redis/redis-lock.js';
import type { StoreAddress } from './argument-parser.js';
import { strategyOf, tlsOptionsOf, type Store } from './store-contract.js';

/** Gives the CLI access to the locks that `redisLock()` keeps at this address. */
export function redisStore(address: StoreAddress, sentinelPassword: string | undefined): Store {
  const { prefix = 'lock:', hosts } = address;
  return {
    // A command takes no lock, so no replica has anything to confirm.
    strategy: strategyOf(redisLock({ ...connectionTo(address, sentinelPassword), prefix, replicas: 0 })),
    factory: 'redisLock()',
    name: 'Redis',
    settings: `--prefix (${prefix}), and the address and database\nof Redis (${hosts})`,
  };
}

function connectionTo(
  { urls, cluster, sentinel, tls: flags }: StoreAddress,
  sentinelPassword: string | undefined,
): RedisLockOptions {
  const [{ href, username, password, database }] = urls;
  const flagged = flags && tlsOptionsOf(flags);
  const tls = flagged ?? (href.startsWith('rediss:') ? {} : undefined);
  if (sentinel !== undefined) {
    const master = {
      username,
      password,
      db: Number(database ?? 0),
      tls,
      enableTLSForSentinelMode: tls !== undefined,
    };
    const sentinels = urls.map((url) => nodeOf(url, 26_379));
    return { options: { ...master, sentinels, name: sentinel, sentinelPassword, sentinelTLS: flagged } };
  }
  if (!cluster) return { url: href, options: { tls } };
  const nodes = urls.map((url) => nodeOf(url, 6_379));
  return {
    client: new Cluster(nodes, {
      // The strategy copies its settings, and never uses it.
      lazyConnect: true,
      redisOptions: { username, password, tls },
      // Certificates are for host names, so addresses must not replace the names.
      ...(tls !== undefined && { dnsLookup: (address, found) => found(null, address) }),
    }),
  };
}

function nodeOf(
  { host, port }: StoreUrl,
  standardPort: number,
): { readonly host: string; readonly port: number } {
  return { host, port: port ?? standardPort };
}
