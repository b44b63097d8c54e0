import { setTimeout as pause } from 'node:timers/promises';
import { Command, Redis } from 'ioredis';
import { eventually } from '../../support/eventually';
import { openChannels } from '../../support/redis-locks';
import { type RedisCluster, startRedisCluster } from '../../support/servers/redis-cluster';
import { type SentinelTrio, startSentinels } from '../../support/servers/redis-sentinel';
import { type RedisServer, startRedis } from '../../support/servers/redis-server';
import type { StoreFault } from '../fault-schedule';
import type { FaultSubject, OpenSubject } from './fault-subject';

const LEASE = 1_000;

/** Faults that can disconnect or pause the next waiter. */
const ABSENCES = [
  'stop',
  'stall',
  'leave',
  'delay',
  'silence',
  'cut',
  'client-kill',
  'client-pause',
  'pause',
  'slow-script',
  'restart-keep',
  'restart-empty',
  'failover',
];

/** One Redis. A restart without data never gives two holders. */
export const redisSubject: FaultSubject = {
  name: 'redisLock on one Redis',
  recipe: 'redis',
  scope: 'shared',
  processes: 3,
  tasks: 4,
  lease: LEASE,
  faults: [
    ...(['kill', 'leave', 'stop', 'delay', 'silence', 'cut', 'restart-keep', 'restart-empty'] as const),
    ...(['pause', 'client-kill', 'client-pause', 'script-flush', 'slow-script'] as const),
  ],
  promises: {
    order: 'strict',
    fencing: true,
    deadHolder: 'keeps its lease',
    maxIdleTime: 10_000,
    aftermath: 2_000,
    answer: 1_000,
    excuses: {
      exclusion: [],
      orderWhileWaiting: ABSENCES,
      orderWhileArriving: ['script-flush'],
      longest: 4_000,
    },
  },
  open: async () => new OpenRedis(await startRedis()),
};

/** One Redis with `bypass`, so only the order within each process is kept. */
export const redisBypassSubject: FaultSubject = {
  ...redisSubject,
  name: 'redisLock with bypass',
  recipe: 'redis with bypass',
  promises: { ...redisSubject.promises, order: 'process' },
};

/** One Redis with ioredis 5, which receives messages over a second connection (RESP2). */
export const redisIoredis5Subject: FaultSubject = {
  ...redisSubject,
  name: 'redisLock with ioredis 5',
  recipe: 'redis with ioredis 5',
};

/** One Redis, with carts beside the calls of one key. */
export const redisCartsSubject: FaultSubject = {
  ...redisSubject,
  name: 'redisLock with carts',
  tasks: 2,
  hasCarts: true,
};

export const redisAheadSubject: FaultSubject = {
  ...redisCartsSubject,
  name: 'redisLock with carts and takeAhead',
  recipe: 'redis with takeAhead',
};

/** A throwaway Redis with its faults. */
export class OpenRedis implements OpenSubject {
  readonly urls: readonly string[];
  private readonly admin: Redis;

  constructor(private readonly server: RedisServer) {
    this.urls = [server.url];
    this.admin = new Redis(server.url, { retryStrategy: () => 20, maxRetriesPerRequest: null });
    this.admin.on('error', () => undefined);
  }

  async inject(kind: StoreFault, duration: number): Promise<void> {
    const { server, admin } = this;
    switch (kind) {
      case 'restart-keep':
        return server.restart({ keepData: true });
      case 'restart-empty':
        return server.restart({ keepData: false });
      case 'pause':
        server.pause();
        await pause(duration);
        return server.resume();
      case 'client-kill':
        await admin.call('CLIENT', 'KILL', 'SKIPME', 'yes', 'TYPE', 'normal');
        await admin.call('CLIENT', 'KILL', 'SKIPME', 'yes', 'TYPE', 'pubsub');
        return;
      case 'client-pause':
        await admin.call('CLIENT', 'PAUSE', duration);
        return pause(duration);
      case 'script-flush':
        await admin.script('FLUSH');
        return;
      case 'slow-script':
        await admin.eval(BUSY, 0, duration * 1_000);
        return;
      case 'failover':
      case 'move-slot':
        throw new Error(`The fault ${kind} needs several servers.`);
    }
  }

  /** A free lock leaves only its counter, which expires after an hour. Everything else is residue. */
  async residue(keys: readonly string[]): Promise<readonly string[]> {
    const { admin } = this;
    const channels = (): Promise<readonly string[]> => openChannels(admin, 'lock:*');
    await eventually(
      'the inboxes of dead processes are closed',
      async () => (await channels()).length === 0,
    ).catch(() => undefined);
    const left = (await channels()).map((channel) => `the channel ${channel} still has a subscriber`);
    const known = new Set(keys.map((key) => `lock:{${key}}`));
    for (const key of await admin.keys('*')) {
      const state = known.has(key) ? await admin.get(key) : undefined;
      if (!/^\d{16}$/.test(state ?? '')) left.push(`the key "${key}" is left: ${String(state)}`);
      if ((await admin.ttl(key)) < 0) left.push(`the key "${key}" never expires`);
    }
    return left;
  }

  /** The keys that are left when every lease has expired. */
  async forgotten(): Promise<readonly string[]> {
    const { admin } = this;
    await eventually('every key is gone', async () => (await admin.dbsize()) === 0).catch(() => undefined);
    return (await admin.keys('*')).map((key) => `the key "${key}" is left`);
  }

  /** Closes the connection. The server still runs. */
  disconnect(): void {
    this.admin.disconnect();
  }

  async close(): Promise<void> {
    this.disconnect();
    await this.server.stop();
  }
}

/** Blocks the server for some microseconds. */
const BUSY = `
local function now() local time = redis.call('TIME') return time[1] * 1000000 + time[2] end
local start = now()
while now() - start < tonumber(ARGV[1]) do end
`;

/** Three masters without replicas. Faults hit the masters of both keys in turn. */
export const redisClusterSubject: FaultSubject = {
  ...redisSubject,
  name: 'redisLock on a Cluster',
  recipe: 'redis in a Cluster',
  faults: [
    ...(['kill', 'leave', 'stop', 'move-slot', 'restart-keep', 'restart-empty'] as const),
    ...(['pause', 'client-kill', 'client-pause', 'script-flush', 'slow-script'] as const),
  ],
  promises: {
    ...redisSubject.promises,
    excuses: { ...redisSubject.promises.excuses, orderWhileWaiting: [...ABSENCES, 'move-slot'] },
  },
  open: async () => new OpenCluster(await startRedisCluster()),
};

export const redisClusterAheadSubject: FaultSubject = {
  ...redisClusterSubject,
  name: 'redisLock on a Cluster, with carts and takeAhead',
  recipe: 'redis in a Cluster with takeAhead',
  tasks: 2,
  hasCarts: true,
};

class OpenCluster implements OpenSubject {
  /** The addresses for the first connection. Workers reach the masters without proxies. */
  readonly urls: readonly string[];
  private readonly masters: readonly OpenRedis[];
  private injected = 0;

  constructor(private readonly cluster: RedisCluster) {
    this.urls = cluster.servers.map(({ url }) => url);
    this.masters = cluster.servers.map((server) => new OpenRedis(server));
  }

  async inject(kind: StoreFault, duration: number): Promise<void> {
    this.injected += 1;
    const slot = new Command('get', [`lock:{stock:${(this.injected % 2) + 1}}`]).getSlot() ?? 0;
    const place = this.cluster.servers.indexOf(await this.cluster.serverOf(slot));
    const target = this.cluster.servers[(place + 1) % this.cluster.servers.length];
    if (kind !== 'move-slot') await this.masters[place]?.inject(kind, duration);
    else if (target !== undefined) await this.cluster.moveSlot(slot, target);
    // A restarted master serves its slots when the others know it again.
    await this.cluster.isWhole();
  }

  async residue(keys: readonly string[]): Promise<readonly string[]> {
    const left = await Promise.all(this.masters.map((master) => master.residue(keys)));
    return left.flatMap((lines, index) => lines.map((line) => `master ${index + 1}: ${line}`));
  }

  async close(): Promise<void> {
    this.masters.forEach((master) => master.disconnect());
    await this.cluster.stop();
  }
}

/**
 * A master and a replica behind three Sentinels. A fail-over loses the last writes, so two calls can hold a lock then. All
 * other promises are kept.
 */
export const redisSentinelSubject: FaultSubject = {
  ...redisSubject,
  name: 'redisLock behind Sentinel',
  recipe: 'redis behind Sentinel',
  faults: ['kill', 'leave', 'stop', 'client-kill', 'script-flush', 'slow-script', 'failover'],
  promises: {
    ...redisSubject.promises,
    excuses: { ...redisSubject.promises.excuses, exclusion: ['failover'] },
  },
  open: async () => new OpenSentinels(await startSentinels('locks')),
};

/** With `replicas: 1`, not even a fail-over gives two holders. */
export const redisReplicaSubject: FaultSubject = {
  ...redisSentinelSubject,
  name: 'redisLock behind Sentinel, with replicas: 1',
  recipe: 'redis behind Sentinel with a replica',
  promises: redisSubject.promises,
};

class OpenSentinels implements OpenSubject {
  /** The addresses of the Sentinels, which know the master. */
  readonly urls: readonly string[];

  constructor(private readonly trio: SentinelTrio) {
    this.urls = trio.addresses.map(({ host, port }) => `redis://${host}:${port}`);
  }

  async inject(kind: StoreFault, duration: number): Promise<void> {
    if (kind !== 'failover') return this.onMaster((master) => master.inject(kind, duration));
    await this.trio.failOver();
    // A second fail-over needs a replica.
    await eventually('the old master is a replica, and in sync', () => this.hasReplica(), 60_000);
  }

  residue(keys: readonly string[]): Promise<readonly string[]> {
    return this.onMaster((master) => master.residue(keys));
  }

  close(): Promise<void> {
    return this.trio.stop();
  }

  private async onMaster<T>(work: (master: OpenRedis) => Promise<T>): Promise<T> {
    const master = new OpenRedis(await this.trio.master());
    try {
      return await work(master);
    } finally {
      master.disconnect();
    }
  }

  private async hasReplica(): Promise<boolean> {
    for (const server of this.trio.servers) {
      const info = await server.ask('INFO', 'replication').catch(() => '');
      if (info.includes('role:slave') && info.includes('master_link_status:up')) return true;
    }
    return false;
  }
}
