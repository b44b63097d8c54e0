import { Cluster } from 'ioredis';
import type { StoreUrl } from '../stores/store-url.js';
import { redisLock, type RedisLockOptions } from '../stores/redis/redis-lock.js';
import type { StoreAddress } from './argument-parser.js';
import { strategyOf, tlsOptionsOf, type Store } from './store-contract.js';

/** Gives the CLI access to the locks that `redisLock()` keeps at this address. */
export function redisStore(address: StoreAddress, sentinelPassword: string | undefined): Store {
  const { prefix = 'lock:', hosts } = address;
  return {
    // `replicas` is 0, because the CLI takes no lock that a Redis replica would have to confirm.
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
      // This client never connects: `redisLock()` only copies its settings for connections of its own.
      lazyConnect: true,
      redisOptions: { username, password, tls },
      // With TLS, stops ioredis from replacing host names with IP addresses, because the nodes' certificates are issued for the names.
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
