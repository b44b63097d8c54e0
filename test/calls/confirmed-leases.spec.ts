import { ExpiringLease, type LockStrategy, type StrategyLease } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { randomUUID } from 'node:crypto';
import { confirmLease } from '../../libs/lock/src/contracts/internal/lease-confirmation';
import { request } from '../support/redis-locks';
import { sharedPostgres, sharedRedis, type SharedServer } from '../support/servers/shared-server';

const HOUR = 3_600_000;

/** As a user might write it: only the public members, and no command that seems needless. */
function wrapped(lease: StrategyLease): StrategyLease {
  return {
    key: `tenant:${lease.key}`,
    token: lease.token,
    signal: lease.signal,
    get remaining() {
      return lease.remaining;
    },
    async extend(duration) {
      await Promise.resolve();
      if (duration > lease.remaining) await lease.extend(duration);
    },
    release: () => lease.release(),
  };
}

describe.each([
  ['redisLock', sharedRedis, (url: string) => redisLock({ url })],
  ['sqlLock', sharedPostgres, (url: string) => sqlLock({ url })],
])('confirming a lease of %s', (_name, start, factoryOf) => {
  let server: SharedServer;
  let strategy: Required<LockStrategy>;

  beforeAll(async () => {
    server = await start();
    strategy = factoryOf(server.url)({
      strategy: 'default',
      get: () => undefined as never,
    }) as typeof strategy;
    await strategy.connect();
  });
  afterAll(async () => {
    await strategy.close();
    await server.stop();
  });

  const leftOf = async (key: string) => (await strategy.inspect(key)).holders?.[0].remaining;

  it.each([
    ['its ttl', { ttl: HOUR }, 0],
    ['holdAtLeast', { ttl: 60_000, holdAtLeast: HOUR }, 0],
    ['an extension', { ttl: 60_000 }, HOUR],
  ])('neither stretches nor shortens %s', async (_what, terms, extension) => {
    const key = `import:${randomUUID()}`;
    const lease = await strategy.acquire(request({ key, ...terms }));
    if (extension > 0) await lease.extend(extension);
    for (let step = 0; step < 30; step++) {
      await Promise.all([confirmLease(lease), confirmLease(lease)]);
      await confirmLease(wrapped(lease));
    }
    expect(await leftOf(key)).toBeLessThan(HOUR * 1.021);
    expect(await leftOf(key)).toBeGreaterThan(HOUR * 0.9);
  });

  it('takes no extension of the holder for a confirmation', async () => {
    const key = `import:${randomUUID()}`;
    const lease = await strategy.acquire(request({ key, ttl: 60_000 }));
    await Promise.all([confirmLease(lease), lease.extend(HOUR)]);
    expect(await leftOf(key)).toBeGreaterThan(HOUR * 0.9);
  });

  it('asks the store each time', async () => {
    const key = `import:${randomUUID()}`;
    const lease = await strategy.acquire(request({ key, ttl: HOUR }));
    await confirmLease(lease);
    const other = factoryOf(server.url)({ strategy: 'default', get: () => undefined as never });
    await other.forceRelease?.(key);
    await other.close?.();
    await expect(confirmLease(wrapped(lease))).rejects.toMatchObject({ code: 'LOCK_LOST' });
  });
});

it('confirms the lease of any store by an ordinary renewal', async () => {
  const asked: number[] = [];
  class OwnLease extends ExpiringLease {
    protected extendInStore(duration: number) {
      asked.push(duration);
      return Promise.resolve(true);
    }

    protected async releaseInStore() {}
  }
  const lease = new OwnLease(request({ ttl: HOUR }), 'default', HOUR / 2);
  await confirmLease(lease);
  await confirmLease(lease);
  await lease.release();
  expect(asked).toEqual([HOUR, HOUR]);
});
