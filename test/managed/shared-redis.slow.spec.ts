import { Redis } from 'ioredis';
import type { LockStrategy } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { request } from '../support/redis-locks';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { TcpProxy } from '../support/tcp-proxy';
import { lockOnce, useStrategies } from './support';

const DELETED = /"lock:\{stock:1\}" was deleted from Redis.*cache\.clear\(\).*namespace.*test that flushes/;
const LONG = request({ ttl: 600_000 });

describe.each([2, 3] as const)('redisLock() beside a cache, under RESP%i', (protocol) => {
  const { start, warnings, warned } = useStrategies();
  let redis: RedisServer;
  let proxy: TcpProxy;
  let one: LockStrategy;
  let other: LockStrategy;

  beforeEach(async () => {
    redis = await startRedis();
    proxy = await TcpProxy.open(redis);
    one = await start(redisLock({ url: `redis://127.0.0.1:${proxy.port}`, options: { protocol } }));
    other = await start(redisLock({ url: redis.url }));
  });
  afterEach(async () => {
    await proxy.close();
    await redis.stop();
  });

  /** As a cache without a namespace does: it deletes all strings, and leaves the queues. */
  async function clearCache(): Promise<void> {
    const client = new Redis(redis.url);
    const [, keys] = await client.scan(0, 'COUNT', 1_000, 'TYPE', 'string');
    await client.unlink(keys).finally(() => client.disconnect());
  }

  /** The warnings after all that the holder has sent is answered. */
  async function alarms(): Promise<string[]> {
    await (await one.acquire(request({ key: 'last', ttl: 2_000 }))).release();
    return warnings.filter((line) => line.includes('was deleted'));
  }

  describe.each(['release', 'renewal'])('warns at the %s of a deleted lock', (step) => {
    it.each(['no call', 'another process', 'a process that is done', 'its own process'])(
      'which %s has taken since',
      async (taker) => {
        const lease = await one.acquire(LONG);
        await clearCache();
        if (taker === 'another process') await other.acquire(LONG);
        if (taker === 'a process that is done') await lockOnce(other);
        if (taker === 'its own process') await one.acquire({ ...LONG, waitTime: 0 }).catch(() => undefined);
        if (step === 'renewal') await lease.extend(700_000).catch(() => undefined);
        else await lease.release();
        await warned(DELETED);
        await lease.release();
        expect(await alarms()).toHaveLength(1);
      },
    );
  });

  it('warns if one command releases the lock and takes it again', async () => {
    const lease = await one.acquire(LONG);
    await clearCache();
    await Promise.all([lease.release(), one.acquire(LONG)]);
    await warned(DELETED);
  });

  it('warns ten times a minute at most, also of shared locks', async () => {
    const take = () =>
      Promise.all(Array.from({ length: 40 }, () => one.acquire({ ...LONG, limit: Infinity })));
    for (const lease of await take()) await lease.release();
    expect(await alarms()).toEqual([]);
    const leases = await take();
    await clearCache();
    await Promise.all(leases.map((lease) => lease.release()));
    expect(await alarms()).toHaveLength(10);
  });

  it('stays silent when a release or a renewal crosses a forced release', async () => {
    for (let round = 0; round < 100; round += 1) {
      const lease = await one.acquire(LONG);
      proxy.fallSilent();
      await other.forceRelease?.(LONG.key);
      const late = round % 2 === 0 ? lease.release() : lease.extend(700_000);
      proxy.speakAgain();
      await late.catch(() => undefined);
    }
    expect(await alarms()).toEqual([]);
  });

  it('stays silent when a release is sent twice', async () => {
    const lease = await one.acquire(LONG);
    proxy.slowDown(100);
    void lease.release().catch(() => undefined);
    await other.acquire(LONG);
    proxy.cut();
    proxy.slowDown(undefined);
    expect(await alarms()).toEqual([]);
  });

  it('stays silent after a restart without data', async () => {
    const lease = await one.acquire(LONG);
    await redis.restart({ keepData: false });
    await eventually('it is reclaimed', async () => (await redis.ask('EXISTS', 'lock:{stock:1}')) === '1');
    await lease.release();
    expect(await alarms()).toEqual([]);
  });
});
