import { Logger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { Redis } from 'ioredis';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { beforeTimer } from '../../support/before-timer';
import { eventually } from '../../support/eventually';
import { request, RedisLocks } from '../../support/redis-locks';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import { LockBusyError, LockUnavailableError } from '../../../libs/lock/src/contracts/lock-error';
import type { LockStrategy } from '../../../libs/lock/src/contracts/lock-strategy';

// Connections break here on purpose, which is warned of.
Logger.overrideLogger(['error']);

describe('the lock in Redis is thrifty', () => {
  let server: RedisServer;
  let redis: Redis;
  const locks = new RedisLocks(() => ({ url: server.url }));

  beforeAll(async () => {
    server = await startRedis();
    redis = new Redis(server.url, { maxRetriesPerRequest: null });
    redis.on('error', () => undefined);
  });

  afterAll(async () => {
    redis.disconnect();
    await server.stop();
  });

  afterEach(async () => {
    server.resume();
    await locks.close();
    await redis.flushall();
  });

  const connected = (): Promise<LockStrategy> => locks.connected();

  async function connectionsMade(): Promise<number> {
    return Number(/total_connections_received:(\d+)/.exec(await redis.info('stats'))?.[1]);
  }

  /** How many scripts ran: the first one of a connection brings its text. */
  async function sent(): Promise<number> {
    const counts = (await redis.info('commandstats')).matchAll(/cmdstat_eval(?:sha)?:calls=(\d+)/g);
    return [...counts].reduce((sum, [, count]) => sum + Number(count), 0);
  }

  it('renews three times a lease and no more, however short the lease', async () => {
    const strategy = await connected();
    const [before, beganAt] = [await sent(), performance.now()];
    const held = await strategy.acquire(request({ ttl: 100 }));
    const scripts = async (): Promise<number> => (await sent()) - before;
    // A busy machine can lose so short a lease. The bound holds until then.
    await eventually('it was renewed ten times', async () => held.isLost || (await scripts()) > 10);
    expect(await scripts()).toBeLessThanOrEqual((3 * (performance.now() - beganAt)) / 100 + 4);
    await held.release();
  });

  it('keeps a lock whose connection breaks again and again, and renews it each time', async () => {
    // Nothing but a new connection is a reason to renew it so soon.
    const held = await (await connected()).acquire(request({ ttl: 120_000 }));
    for (let cut = 0; cut < 20; cut += 1) {
      const before = await sent();
      await redis.call('CLIENT', 'KILL', 'TYPE', 'normal', 'SKIPME', 'yes');
      await redis.call('CLIENT', 'KILL', 'TYPE', 'pubsub');
      await eventually('it is renewed', async () => (await sent()) > before);
    }
    expect(held.signal.aborted).toBe(false);
    await held.release();
  });

  it('shares commands between calls of one process that compete for a lock', async () => {
    const strategies = [await connected(), await connected()];
    const before = await sent();
    const callers = strategies.flatMap((strategy) =>
      Array.from({ length: 20 }, async () => {
        // As a locked method does, which does not wait for Redis' answer.
        for (let round = 0; round < 25; round += 1) void (await strategy.acquire(request())).release();
      }),
    );
    await Promise.all(callers);
    // 1,000 locks; one by one they would take 2,000 commands.
    expect((await sent()) - before).toBeLessThan(500);
  });

  it('opens no connection for a lock, whether that is free or waited for', async () => {
    const [a, b] = [await connected(), await connected()];
    const contend = (strategy: LockStrategy): Promise<void[]> =>
      Promise.all(
        Array.from({ length: 50 }, async () => {
          await (await strategy.acquire(request())).release();
        }),
      );
    const before = await connectionsMade();
    await Promise.all([contend(a), contend(b)]);
    expect(await connectionsMade()).toBe(before);
  });

  it('rejects a release that Redis does not answer', async () => {
    const strategy = await connected();
    const held = await strategy.acquire(request());
    server.pause();
    // A call that gave up is no reason to resolve the release before Redis has answered.
    await expect(strategy.acquire(request({ waitTime: 20 }))).rejects.toBeInstanceOf(LockBusyError);
    // Given up once, by the limit of the connection, and never retried while the caller waits.
    await expect(beforeTimer(5_000, held.release())).rejects.toBeInstanceOf(LockUnavailableError);
    server.resume();
    await eventually('it is released all the same', async () => {
      return (await redis.strlen('lock:{stock:1}')) === 16;
    });
  });

  it('lets a locked method return before Redis has confirmed its release, and the shutdown wait for that', async () => {
    const imports = [LockModule.forRoot({ strategy: redisLock({ url: server.url }) })];
    const application = await Test.createTestingModule({ imports }).compile();
    await application.init();
    // A paused server is given up after 2 seconds.
    await beforeTimer(
      1_900,
      application.get(LockService).run('stock:1', () => Promise.resolve(server.pause())),
    );
    server.resume();
    await application.close();
    expect(await redis.strlen('lock:{stock:1}')).toBe(16);
  });

  it('remembers few of the keys that were locked once', async () => {
    const strategy = await connected();
    const remembered = (): number =>
      Object.values(strategy).reduce<number>(
        (sum, part) => (part instanceof Map || part instanceof Set ? sum + part.size : sum),
        0,
      );
    await lockEach(strategy, 2_000, 'first');
    const before = remembered();
    await lockEach(strategy, 2_000, 'second');
    expect(remembered()).toBeLessThanOrEqual(Math.max(before, 1));
  });

  async function lockEach(strategy: LockStrategy, count: number, resource: string): Promise<void> {
    await Promise.all(
      Array.from({ length: count }, async (_, id) => {
        const lease = await strategy.acquire(request({ key: `${resource}:${id}` }));
        await lease.release();
      }),
    );
  }
});
