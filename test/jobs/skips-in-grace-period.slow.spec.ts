import { createLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { printed } from '../support/printed';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

const WARNING = /is skipped, and may have run on no server/g;
const work = (): string => 'ran';

describe('a call on a Redis that has just started', () => {
  let server: RedisServer;
  const opened: Awaited<ReturnType<typeof createLocks>>[] = [];

  async function open(afterRestart: 'always' | 'seen'): ReturnType<typeof createLocks> {
    const locks = await createLocks({ strategy: redisLock({ url: server.url, afterRestart }) });
    opened.push(locks);
    return locks;
  }

  beforeEach(async () => (server = await startRedis()));
  afterEach(async () => {
    await Promise.all(opened.splice(0).map((locks) => locks.close()));
    await server.stop();
  });

  it.each([0, 1_000])('warns once if the grace period skips it, with a waitTime of %d', async (waitTime) => {
    const locks = await open('always');
    const calls = ['a', 'b'].map((key) => locks.run(key, work, { whenBusy: 'skip', waitTime, ttl: '10m' }));
    expect(await Promise.all(calls)).toEqual([undefined, undefined]);
    expect(printed().match(WARNING)).toHaveLength(1);
  });

  it('does not warn if its caller learns of the refusal', async () => {
    const locks = await open('always');
    const options = { waitTime: 0, ttl: '10m' } as const;
    await expect(locks.run('a', work, options)).rejects.toMatchObject({ isGracePeriod: true });
    expect(await locks.run('a', work, { ...options, whenBusy: () => 'busy' })).toBe('busy');
    expect(printed()).not.toMatch(WARNING);
  });

  it('does not warn if it is skipped for a holder', async () => {
    const [locks, other] = [await open('seen'), await open('seen')];
    const lease = await other.acquire('a');
    expect(await locks.run('a', work, { whenBusy: 'skip' })).toBeUndefined();
    await lease.release();
    expect(printed()).not.toMatch(WARNING);
  });
});
