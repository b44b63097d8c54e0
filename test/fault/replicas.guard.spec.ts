/** With `replicas`, a holder relies only on a lease that a replica has. */
import { setTimeout as sleep } from 'node:timers/promises';
import { Cluster, Command, Redis } from 'ioredis';
import type { LockStrategy, StrategyLease } from 'nestjs-distributed-lock';
import { redisLock, type RedisLockOptions } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { RedisLocks, request } from '../support/redis-locks';
import { startRedisCluster } from '../support/servers/redis-cluster';
import { startSentinels } from '../support/servers/redis-sentinel';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

const TTL = 3_000;

interface Pair {
  readonly place: RedisLockOptions;
  readonly replica: RedisServer;
  stop(): Promise<unknown>;
}

const locks = new RedisLocks(() => ({ replicas: 1 }));
let pair: Pair | undefined;

afterEach(async () => {
  await locks.close();
  pair?.replica.resume();
  await pair?.stop();
  pair = undefined;
});

async function single(): Promise<Pair> {
  const master = await startRedis({ args: ['--repl-diskless-sync-delay', '0'] });
  const replica = await startRedis({ args: ['--replicaof', master.host, String(master.port)] });
  return { place: { url: master.url }, replica, stop: () => Promise.all([master.stop(), replica.stop()]) };
}

async function behindSentinel(): Promise<Pair> {
  const trio = await startSentinels();
  const options = { sentinels: trio.addresses, name: trio.name };
  return { place: { options }, replica: trio.servers[1], stop: () => trio.stop() };
}

async function inCluster(): Promise<Pair> {
  const cluster = await startRedisCluster();
  const replica = await cluster.addReplica(new Command('get', ['lock:{stock:1}']).getSlot() ?? 0);
  const client = new Cluster([...cluster.nodes], { lazyConnect: true });
  return { place: { client }, replica, stop: () => cluster.stop() };
}

/** Asks again until the replica is in time. */
async function hold(strategy: LockStrategy, ttl = TTL): Promise<StrategyLease> {
  let lease: StrategyLease | undefined;
  await eventually('a replica confirms the lock', async () => {
    lease = await strategy.acquire(request({ ttl })).catch(() => undefined);
    return lease !== undefined;
  });
  return lease as StrategyLease;
}

describe('a holder with replicas: 1', () => {
  it.each([
    ['on a single master', single],
    ['behind Sentinel', behindSentinel],
    ['on a Cluster', inCluster],
  ])('loses its lock while no replica answers, %s', async (_, open) => {
    pair = await open();
    const lease = await hold(await locks.connected(pair.place));
    pair.replica.pause();
    await eventually('the lock is lost', () => lease.signal.aborted);
  });

  it('has lost its lock before a promoted replica grants it, though its process keeps asking', async () => {
    pair = await single();
    const strategy = await locks.connected(pair.place);
    const rival = async (url: string) =>
      (await locks.connected({ url, replicas: 0 })).acquire(request({ waitTime: 60_000 }));
    const lease = await hold(strategy);
    await pair.replica.ask('REPLICAOF', 'NO', 'ONE');
    let hasRival = false;
    const remaining = rival(pair.replica.url).then(() => ((hasRival = true), lease.remaining));
    // Each refusal reports the lease that the old master has.
    while (!hasRival && !lease.signal.aborted) {
      await strategy.acquire(request({ waitTime: 0 })).catch(() => undefined);
      await sleep(100);
    }
    expect(await remaining).toBe(0);
  });

  it('keeps its lock if the replica is back before the lease ends', async () => {
    pair = await single();
    const lease = await hold(await locks.connected(pair.place), 60_000);
    pair.replica.pause();
    await expect(lease.extend(600_000)).rejects.toThrow('only 0 of 1 replicas');
    expect(lease.remaining).toBeLessThanOrEqual(60_000);
    pair.replica.resume();
    await eventually('a renewal is confirmed', () => lease.remaining > 60_000);
    expect(lease.signal.aborted).toBe(false);
  });
});

describe('the start without a written replicas', () => {
  // No client connects.
  const sentinels = { sentinels: [{ host: '127.0.0.1', port: 1 }], name: 'locks' };
  const sentinel = new Redis({ ...sentinels, lazyConnect: true });
  const cluster = new Cluster([{ host: '127.0.0.1', port: 1 }], { lazyConnect: true });

  it.each<[string, RedisLockOptions, unknown?]>([
    ["Sentinel's options", { options: sentinels }, undefined],
    ["a URL beside Sentinel's options", { url: 'redis://127.0.0.1:1', options: sentinels }, undefined],
    ['a client of Sentinel', { client: sentinel }, undefined],
    ["a token of Sentinel's client", { clientToken: 'REDIS' }, sentinel],
    ['a Cluster', { client: cluster }, undefined],
    ['a token of a Cluster', { clientToken: 'REDIS' }, cluster],
  ])('is refused with %s', async (_, place, provided) => {
    const context = { strategy: 'redis', get: () => provided as never };
    for (const replicas of [undefined, ''])
      expect(() => redisLock({ ...place, replicas })(context)).toThrow('replicas is missing');
    for (const replicas of [0, '0', 1]) await redisLock({ ...place, replicas })(context).close?.();
  });
});
