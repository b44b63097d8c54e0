import { randomUUID } from 'node:crypto';
import { createLocks, memoryLock, type Locks, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { command } from '../managed/support';
import { startPostgres, type PostgresServer } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

const LONG = { ttl: 60_000, waitTime: 20_000 };
let redis: RedisServer;
let postgres: PostgresServer;

beforeAll(async () => ([redis, postgres] = await Promise.all([startRedis(), startPostgres()])));
afterAll(() => Promise.all([redis.stop(), postgres.stop()]));

describe.each<[string, () => LockStrategyFactory]>([
  ['memoryLock()', () => memoryLock()],
  ['redisLock()', () => redisLock({ url: redis.url })],
  ['sqlLock()', () => sqlLock({ url: postgres.url })],
])('%s', (_, strategy) => {
  let locks: Locks;
  beforeAll(async () => (locks = await createLocks({ strategy: strategy(), shutdownTimeout: 0 })));
  afterAll(() => locks.close());

  describe.each([
    ['a UUID in capitals', () => `user:${randomUUID().toUpperCase()}`, {}],
    ['normalize', () => `user:Ann:${randomUUID()}`, { normalize: true }],
  ])('with %s', (_name, newKey, options) => {
    it.each([
      ['runs', true],
      ['runs', false],
      ['has ended', true],
      ['has ended', false],
    ])('shows and ends the holdAtLeast of a call that %s, by token: %s', async (state, byToken) => {
      const key = newKey();
      const lease = await locks.acquire(key, { ...LONG, ...options, holdAtLeast: '1h' });
      if (state === 'has ended') await lease.release();
      expect(await locks.inspect(key, options)).toMatchObject({ key, held: true, holders: [{}] });
      const next = locks.acquire(key, { ...LONG, ...options });
      expect(await locks.forceRelease(key, { ...options, ...(byToken && { token: lease.token }) })).toBe(
        true,
      );
      await next;
      expect(await locks.forceRelease(key, { ...options, token: lease.token })).toBe(false);
      await (await next).extend(120_000);
    });

    it('shows and frees a holder that has typed the normal form', async () => {
      const key = newKey();
      const { token } = await locks.acquire(key.toLowerCase(), { ...LONG, ...options });
      expect(await locks.inspect(key, options)).toMatchObject({ key, held: true, holders: [{ token }] });
      expect(await locks.forceRelease(key, options)).toBe(true);
      expect((await locks.inspect(key, options)).held).toBe(false);
    });
  });

  it('leaves the typed spelling to a call without normalize that holds it', async () => {
    const key = `user:Ann:${randomUUID()}`;
    const { token } = await locks.acquire(key.toLowerCase(), { ...LONG, normalize: true });
    const stranger = await locks.acquire(key, LONG);
    expect(await locks.forceRelease(key, { token, normalize: true })).toBe(true);
    await stranger.extend(120_000);
  });
});

it('lets the command find and end the holdAtLeast of a UUID in capitals', async () => {
  await using locks = await createLocks({ strategy: redisLock({ url: redis.url }) });
  const key = `user:${randomUUID().toUpperCase()}`;
  await (await locks.acquire(key, { holdAtLeast: '1h' })).release();
  expect((await command(['release', key, '--yes'], { REDIS_URL: redis.url })).printed).toContain('Released');
  expect((await locks.inspect(key)).held).toBe(false);
});
