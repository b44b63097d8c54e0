import type { DataSource } from 'typeorm';
import type { WorkerRecipe, WorkerSubject } from '../caller';

/** How workers make the strategies, with the default options unless a name says more. Each loads only the packages that it needs, so that it starts sooner. */
export const RECIPES = {
  memory: async () => {
    const { memoryLock } = await import('nestjs-distributed-lock');
    return { strategy: memoryLock() };
  },
  redis: async ([url = '']) => {
    const { redisLock } = await import('nestjs-distributed-lock/redis');
    return { strategy: redisLock({ url }) };
  },
  'redis with bypass': async ([url = '']) => {
    const { redisLock } = await import('nestjs-distributed-lock/redis');
    return { strategy: redisLock({ url, bypass: 8 }) };
  },
  'redis with takeAhead': async ([url = '']) => {
    const { redisLock } = await import('nestjs-distributed-lock/redis');
    return { strategy: redisLock({ url, takeAhead: true }) };
  },
  'redis with ioredis 5': async ([url = '']) => {
    const { redisLock } = await import('nestjs-distributed-lock/redis');
    const { Redis } = await import('ioredis5');
    // The lock copies this client, which never connects itself.
    const client = new Redis(url, { lazyConnect: true });
    const factory = redisLock({ client });
    return { strategy: { factory, dispose: async () => client.disconnect() } };
  },
  'redis in a Cluster': (urls) => inCluster(urls, false),
  'redis in a Cluster with takeAhead': (urls) => inCluster(urls, true),
  'redis behind Sentinel': (urls) => behindSentinel(urls, 0),
  'redis behind Sentinel with a replica': (urls) => behindSentinel(urls, 1),
  quorum: async (urls) => {
    const { quorumLock } = await import('nestjs-distributed-lock/quorum');
    return { strategy: quorumLock({ nodes: urls, retryDelay: 30 }) };
  },
  sql: async ([url]) => {
    const { sqlLock } = await import('nestjs-distributed-lock/sql');
    return { strategy: sqlLock({ url }) };
  },
  typeorm: async ([url = '']) => {
    const { typeormLock } = await import('nestjs-distributed-lock/typeorm');
    const { writeLine } = await import('./ledger.js');
    const dataSource = await openSoon(url);
    return {
      strategy: {
        factory: typeormLock(),
        get: () => dataSource,
        dispose: () => dataSource.destroy(),
      },
      // Each holder adds a line to a ledger that only the lock protects.
      work: (lease, call) => writeLine(dataSource, lease, call),
    };
  },
} satisfies Readonly<Record<string, WorkerRecipe>>;

async function inCluster(urls: readonly string[], takeAhead: boolean): Promise<WorkerSubject> {
  const { redisLock } = await import('nestjs-distributed-lock/redis');
  const { Cluster } = await import('ioredis');
  const client = new Cluster(urls.map(addressOf), { lazyConnect: true });
  const factory = redisLock({ client, replicas: 0, takeAhead });
  return { strategy: { factory, dispose: async () => client.disconnect() } };
}

async function behindSentinel(urls: readonly string[], replicas: number): Promise<WorkerSubject> {
  const { redisLock } = await import('nestjs-distributed-lock/redis');
  return { strategy: redisLock({ options: { sentinels: urls.map(addressOf), name: 'locks' }, replicas }) };
}

function addressOf(url: string): { readonly host: string; readonly port: number } {
  const { hostname, port } = new URL(url);
  return { host: hostname, port: Number(port) };
}

/** The server may be restarting when a process starts, and TypeORM doesn't try again. */
async function openSoon(url: string): Promise<DataSource> {
  const { openDataSource } = await import('../../support/typeorm/lock-data-source.js');
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await openDataSource(url);
    } catch (error) {
      if (attempt === 40) throw error;
      await new Promise((resolve) => setTimeout(resolve, 250));
    }
  }
}
