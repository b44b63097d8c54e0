import { setMaxListeners } from 'node:events';
import { Logger } from '@nestjs/common';
import { Redis } from 'ioredis';
import { TcpProxy } from '../../support/tcp-proxy';
import { beforeTimer } from '../../support/before-timer';
import { eventually } from '../../support/eventually';
import { blockFor, outcome } from '../../support/masters';
import { openChannels, RedisLocks, request } from '../../support/redis-locks';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import { printed } from '../../support/printed';
import {
  LockBusyError,
  LockLostError,
  LockShutdownError,
  LockUnavailableError,
} from '../../../libs/lock/src/contracts/lock-error';
import type { LockStrategy, StrategyLease } from '../../../libs/lock/src/contracts/lock-strategy';
import type { RedisLockOptions } from '../../../libs/lock/src/stores/redis/redis-lock';

const KEY = 'lock:{stock:1}';
const QUEUE = `${KEY}:queue`;

describe('the lock in Redis', () => {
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
    await locks.close();
    await redis.flushall();
  });

  const connected = (options?: Partial<RedisLockOptions>): Promise<LockStrategy> => locks.connected(options);

  async function untilQueued(length: number): Promise<void> {
    await eventually(`${length} queued`, async () => (await redis.zcard(QUEUE)) === length);
  }

  /** Ends every connection that the strategies have, on the server. */
  async function cutConnections(kind: 'all' | 'normal' | 'pubsub' = 'all'): Promise<void> {
    const clients = String(await redis.client('LIST')).split('\n');
    const ours = clients.filter((client) => client.includes('name=nestjs-distributed-lock'));
    const chosen = ours.filter(
      (client) => kind === 'all' || client.includes(' ssub=0 ') === (kind === 'normal'),
    );
    for (const client of chosen) {
      const id = /id=(\d+)/.exec(client)?.[1] ?? '';
      await redis.client('KILL', 'ID', id);
    }
  }

  describe('in order', () => {
    it('serves the calls of two processes in the order in which they came', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request());
      const order: number[] = [];
      const calls: Promise<void>[] = [];
      for (let call = 0; call < 12; call += 1) {
        const strategy = call % 3 === 0 ? a : b;
        calls.push(
          strategy.acquire(request()).then(async (lease) => {
            order.push(call);
            await lease.release();
          }),
        );
        await untilQueued(call + 1);
      }
      await held.release();
      await Promise.all(calls);
      expect(order).toEqual([...Array(12).keys()]);
    });

    it('counts tokens up through runs, processes and leases', async () => {
      const [a, b] = [await connected(), await connected()];
      const tokens: number[] = [];
      await Promise.all(
        Array.from({ length: 60 }, async (_, call) => {
          const lease = await (call % 4 === 0 ? a : b).acquire(request());
          tokens.push(lease.token ?? 0);
          await lease.release();
        }),
      );
      expect(tokens).toEqual([...new Set(tokens)].sort((x, y) => x - y));
    });

    it('needs two commands a lock at the most, contended or not', async () => {
      const [a, b] = [await connected(), await connected()];
      const count = async (work: () => Promise<unknown>): Promise<number> => {
        await redis.config('RESETSTAT');
        await work();
        const stats = await redis.info('commandstats');
        return (
          Number(/cmdstat_evalsha:calls=(\d+)/.exec(stats)?.[1]) +
          Number(/cmdstat_eval:calls=(\d+)/.exec(stats)?.[1] ?? 0)
        );
      };
      const alone = await count(async () => {
        for (let round = 0; round < 50; round += 1) await (await a.acquire(request())).release();
      });
      expect(alone).toBe(100);
      const contended = await count(() =>
        Promise.all(
          Array.from({ length: 200 }, async (_, call) =>
            (await (call % 2 === 0 ? a : b).acquire(request())).release(),
          ),
        ),
      );
      expect(contended).toBeLessThanOrEqual(400);
    });

    it('asks for nothing while it waits, but at most twice a lease', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request({ ttl: 1_500 }));
      const waiting = b.acquire(request({ ttl: 1_500 }));
      await untilQueued(1);
      const start = performance.now();
      await redis.config('RESETSTAT');
      const sent = async () =>
        Number(/cmdstat_evalsha:calls=(\d+)/.exec(await redis.info('commandstats'))?.[1]);
      await eventually('ten scripts have run', async () => (await sent()) >= 10);
      // Per lease, three renewals of the holder and two sweeps of the waiter.
      expect(await sent()).toBeLessThanOrEqual((3 + 2) * ((performance.now() - start) / 1_500 + 1));
      await held.release();
      await (await waiting).release();
    });
  });

  describe('giving up', () => {
    it.each([
      ['times out', { waitTime: 30 }],
      ['is aborted', { signal: AbortSignal.timeout(30) }],
    ])('leaves the queue when it %s', async (_how, change) => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request());
      await expect(b.acquire(request(change))).rejects.toThrow();
      await untilQueued(0);
      await held.release();
      expect(await redis.strlen(KEY)).toBe(16);
    });

    it('hands the lock off when a wait ends during its grant', async () => {
      const [a, b, c] = [await connected(), await connected(), await connected()];
      for (let round = 0; round < 60; round += 1) {
        const held = await a.acquire(request());
        const controller = new AbortController();
        const first = b.acquire(request({ signal: controller.signal }));
        await untilQueued(1);
        const second = c.acquire(request({ waitTime: 5_000 }));
        await untilQueued(2);
        const released = held.release();
        if (round % 3 === 1) await Promise.resolve();
        if (round % 3 === 2) await new Promise(setImmediate);
        controller.abort(new Error('enough'));
        const outcome = await first.then(
          (lease) => lease.release(),
          (error: Error) => expect(error.message).toBe('enough'),
        );
        expect(outcome).toBeUndefined();
        await released;
        await (await second).release();
      }
      await eventually('no residue', async () => (await redis.strlen(KEY)) === 16);
    });

    it('ends a deadlock of two calls when the shorter wait is over', async () => {
      const [a, b] = [await connected(), await connected()];
      const leases = [
        await a.acquire(request({ key: 'left' })),
        await b.acquire(request({ key: 'right' })),
      ] as const;
      const impatient = a.acquire(request({ key: 'right', waitTime: 500 }));
      const patient = b.acquire(request({ key: 'left' }));
      await expect(impatient).rejects.toBeInstanceOf(LockBusyError);
      await leases[0].release();
      await (await patient).release();
      await leases[1].release();
      for (const name of ['left', 'right']) {
        await eventually('no residue', async () => (await redis.strlen(`lock:{${name}}`)) === 16);
        expect(await redis.zcard(`lock:{${name}}:queue`)).toBe(0);
      }
    });

    it('is busy when another call holds the lock, and unavailable without an answer', async () => {
      const [a, b, c] = [await connected(), await connected(), await connected()];
      const held = await a.acquire(request());
      await expect(c.acquire(request({ waitTime: 500 }))).rejects.toBeInstanceOf(LockBusyError);
      server.pause();
      try {
        await expect(b.acquire(request({ waitTime: 50 }))).rejects.toBeInstanceOf(LockUnavailableError);
        await expect(b.acquire(request({ waitTime: 0 }))).rejects.toBeInstanceOf(LockUnavailableError);
      } finally {
        server.resume();
      }
      await held.release();
      await (await b.acquire(request())).release();
      await eventually('no residue', async () => (await redis.strlen(KEY)) === 16);
    });
  });

  describe('holding', () => {
    it('renews for as long as it is held', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request({ ttl: 2_000 }));
      await expect(b.acquire(request({ waitTime: 3_000 }))).rejects.toBeInstanceOf(LockBusyError);
      expect(held.signal.aborted).toBe(false);
      expect(held.remaining).toBeGreaterThan(0);
      await held.release();
    });

    it('knows at once that its lease ended while the event loop was blocked', async () => {
      const held = await (await connected()).acquire(request({ ttl: 200 }));
      const { signal } = held;
      const until = performance.now() + 300;
      while (performance.now() < until);
      expect(held.isLost).toBe(true);
      expect(signal.reason).toBeInstanceOf(LockLostError);
    });

    it('extends for as long as it is asked to, and never shortens', async () => {
      const a = await connected();
      const held = await a.acquire(request());
      const askedAt = performance.now();
      await held.extend(60_000);
      expect(held.remaining).toBeGreaterThanOrEqual(60_000 - (performance.now() - askedAt));
      await held.extend(1_000);
      expect(held.remaining).toBeGreaterThan(59_000);
      await held.release();
      await expect(held.extend(1_000)).rejects.toThrow(/released/);
    });

    it('takes fractions of a millisecond for ttl and extensions', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request({ ttl: 1_000.5 }));
      await held.extend(1_000.5);
      await expect(b.acquire(request({ ttl: 1_000.5, waitTime: 1_500.5 }))).rejects.toBeInstanceOf(
        LockBusyError,
      );
      expect(held.signal.aborted).toBe(false);
      await held.release();
    });

    it('extends and releases when the memory of Redis is full, and rejects other calls', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request({ ttl: 1_000 }));
      await redis.config('SET', 'maxmemory', '1');
      try {
        await held.extend(5_000);
        expect(held.remaining).toBeGreaterThan(4_000);
        const calls = [1, 2, 3].map(() => b.acquire(request()));
        for (const call of calls) await expect(call).rejects.toThrow(/OOM/);
        await held.release();
      } finally {
        await redis.config('SET', 'maxmemory', '0');
      }
      expect(await redis.strlen(KEY)).toBe(16);
      expect(printed()).toContain('Redis rejects commands of locks: OOM');
    });

    it('hands the lock to a call that waits already when the memory of Redis is full', async () => {
      const a = await connected();
      const held = await a.acquire(request());
      const waiting = a.acquire(request());
      await untilQueued(1);
      await redis.config('SET', 'maxmemory', '1');
      try {
        await expect(a.acquire(request())).rejects.toThrow(/OOM/);
        await held.release();
        await (await waiting).release();
      } finally {
        await redis.config('SET', 'maxmemory', '0');
      }
    });

    it('waits until Redis has enough replicas to write to, and names that if its wait ends first', async () => {
      const [a, b] = [await connected(), await connected()];
      const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
      await redis.config('SET', 'min-replicas-to-write', '1');
      try {
        await expect(b.acquire(request({ waitTime: 0 }))).rejects.toThrow(/NOREPLICAS/);
        const waiting = a.acquire(request());
        await expect(b.acquire(request({ waitTime: 600 }))).rejects.toThrow(/NOREPLICAS/);
        await redis.config('SET', 'min-replicas-to-write', '0');
        const held = await waiting;
        await redis.config('SET', 'min-replicas-to-write', '1');
        const next = a.acquire(request({ waitTime: 600 }));
        void held.release().catch(() => undefined);
        await expect(next).rejects.toThrow(/NOREPLICAS/);
        // Once per process.
        expect(warn.mock.calls.filter(([line]) => /NOREPLICAS/.test(String(line)))).toHaveLength(2);
      } finally {
        warn.mockRestore();
        await redis.config('SET', 'min-replicas-to-write', '0');
      }
    });

    it('rejects an extension when the lock was lost meanwhile', async () => {
      const [a, b] = [await connected(), await connected()];
      const forced = await a.acquire(request());
      await b.forceRelease?.('stock:1');
      await expect(forced.extend(10_000)).rejects.toBeInstanceOf(LockLostError);

      const paused = await a.acquire(request({ ttl: 500 }));
      server.pause();
      const extension = paused.extend(10_000);
      extension.catch(() => undefined);
      await eventually('its lease has ended', () => paused.signal.aborted).finally(() => server.resume());
      await expect(extension).rejects.toBeInstanceOf(LockLostError);
    });

    it.each([
      ['extended', (lease: StrategyLease) => lease.extend(600_000), {}],
      ['held for holdAtLeast', () => Promise.resolve(), { holdAtLeast: 600_000 }],
    ])('reclaims a lost lock within its ttl when it is %s', async (_how, prolong, options) => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request({ ttl: 2_000, ...options }));
      await prolong(held);
      await redis.flushall();
      await beforeTimer(
        5_000,
        eventually('written again', async () => (await redis.exists(KEY)) === 1),
      );
      expect(held.remaining).toBeGreaterThan(10_000);
      expect(await redis.pttl(KEY)).toBeGreaterThan(3_600_000 + 10_000);
      await expect(b.acquire(request({ waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    });

    it('keeps the lock closed for holdAtLeast, though it is released', async () => {
      const [a, b] = [await connected(), await connected()];
      const start = performance.now();
      await (await a.acquire(request({ holdAtLeast: 1_000 }))).release();
      const next = await b.acquire(request());
      expect(performance.now() - start).toBeGreaterThanOrEqual(1_000);
      await next.release();
    });

    it('releases and shuts down without waiting for holdAtLeast', async () => {
      const [a, b] = [await connected(), await connected()];
      await (await a.acquire(request({ holdAtLeast: 600_000 }))).release();
      await a.close?.();
      await expect(b.acquire(request({ waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    });

    it('keeps it closed between calls of one process, and when that is shut down', async () => {
      const [a, b] = [await connected(), await connected()];
      const start = performance.now();
      const first = await a.acquire(request({ holdAtLeast: 200 }));
      const waiting = a.acquire(request({ holdAtLeast: 1_500 }));
      await first.release();
      const second = await waiting;
      expect(performance.now() - start).toBeGreaterThan(150);
      const taken = performance.now();
      await second.release();
      await a.close?.();
      const next = await b.acquire(request());
      expect(performance.now() - taken).toBeGreaterThanOrEqual(1_499);
      await next.release();
    });

    it('shows a lock as free as soon as its method has ended', async () => {
      const strategy = await connected();
      void (await strategy.acquire(request())).release();
      expect(await strategy.inspect?.('stock:1')).toMatchObject({ held: false });
    });

    it('shows holder and waiters, and releases by force', async () => {
      const [a, b] = [await connected(), await connected()];
      const askedAt = Date.now();
      const held = await a.acquire(request());
      const waiting = b.acquire(request());
      await untilQueued(1);
      const seen = await b.inspect?.('stock:1');
      expect(seen).toMatchObject({ held: true, holders: [{ token: held.token }] });
      const [holder] = seen?.holders ?? [];
      expect(holder?.name).toContain(`process ${process.pid}`);
      const passed = Date.now() - askedAt + 1_000;
      expect(Math.abs(Number(holder?.since) - askedAt)).toBeLessThan(passed);
      expect(holder?.heldFor).toBeGreaterThanOrEqual(0);
      expect(holder?.heldFor).toBeLessThan(passed);
      expect(holder?.remaining).toBeGreaterThan(0);
      expect(holder?.remaining).toBeLessThanOrEqual(request().ttl);
      expect(seen?.waiters).toHaveLength(1);
      expect(held.isLost).toBe(false);
      expect(await b.forceRelease?.('stock:1')).toBe(true);
      // Without the signal ever having been asked for.
      await eventually('the holder hears of it', () => held.isLost === true);
      expect(held.signal.aborted).toBe(true);
      expect(held.signal.reason).toBeInstanceOf(LockLostError);
      await (await waiting).release();
      expect(await b.forceRelease?.('stock:1')).toBe(false);
      expect(await b.inspect?.('stock:1')).toEqual({ key: 'stock:1', held: false, holders: [], waiters: [] });
    });

    it('shows and releases a lock after the scripts were flushed', async () => {
      const a = await connected();
      await a.inspect?.('stock:1');
      await a.forceRelease?.('stock:1');
      await a.acquire(request());
      await redis.script('FLUSH');
      expect(await a.inspect?.('stock:1')).toMatchObject({ held: true });
      expect(await a.forceRelease?.('stock:1')).toBe(true);
    });

    it('reports no loss after a release, though holdAtLeast keeps the lock closed', async () => {
      const [a, b] = [await connected(), await connected()];
      const done = await a.acquire(request({ holdAtLeast: 5_000 }));
      await done.release();
      expect(await b.forceRelease?.('stock:1')).toBe(true);
      // Its answer comes behind the message that the lock was taken away.
      await a.inspect?.('stock:1');
      expect([done.isLost, done.signal.aborted]).toEqual([false, false]);
    });
  });

  describe('when connections break', () => {
    it.each(['all', 'normal', 'pubsub'] as const)(
      'keeps holder and order when %s connections are cut (RESP2: two a process)',
      async (kind) => {
        const options = {
          url: undefined,
          options: { host: server.host, port: server.port, protocol: 2 as const },
        };
        await keepsOrderThrough(() => cutConnections(kind), options);
      },
    );

    it('keeps holder and order when its one connection is cut (RESP3)', async () => {
      await keepsOrderThrough(() => cutConnections(), {});
    });

    it('keeps holder and order when the server restarts with its data', async () => {
      await keepsOrderThrough(() => server.restart({ keepData: true }), {});
    });

    it('keeps holder and order when the server restarts without its data', async () => {
      await keepsOrderThrough(() => server.restart({ keepData: false }), {});
    });

    it('keeps holder and order when the scripts are flushed', async () => {
      await keepsOrderThrough(() => redis.script('FLUSH'), {});
    });

    it('keeps holder and order when all data are flushed', async () => {
      await keepsOrderThrough(() => redis.flushall(), {});
    });

    async function keepsOrderThrough(
      fault: () => Promise<unknown>,
      options: Partial<RedisLockOptions>,
    ): Promise<void> {
      const [a, b, c] = [await connected(options), await connected(options), await connected(options)];
      const held = await a.acquire(request({ ttl: 5_000 }));
      const order: number[] = [];
      const calls: Promise<void>[] = [];
      for (let call = 0; call < 12; call += 1) {
        const strategy = [a, b, c][call % 3] ?? a;
        const waiting = strategy.acquire(request({ ttl: 5_000 }));
        calls.push(
          waiting.then(async (lease) => {
            order.push(call);
            await lease.release();
          }),
        );
        await untilQueued(call + 1);
      }
      await fault();
      await eventually('all are queued again', async () => (await redis.zcard(QUEUE).catch(() => 0)) === 12);
      await eventually('all inboxes are heard', async () => {
        const inboxes = await openChannels(redis, 'lock:inbox:*');
        return inboxes.length === 3;
      });
      await eventually('the holder can extend', () =>
        held.extend(5_000).then(
          () => true,
          (error: unknown) =>
            error instanceof LockUnavailableError ? false : Promise.reject(error as Error),
        ),
      );
      expect(held.signal.aborted).toBe(false);
      expect(order).toEqual([]);
      await held.release();
      await Promise.all(calls);
      expect(order).toEqual([...Array(12).keys()]);
      await eventually('no residue', async () => (await redis.strlen(KEY)) === 16);
    }

    it('gives a higher token after a restart without data, while the lock was free', async () => {
      const before = await connected();
      const earlier = await before.acquire(request());
      await earlier.release();
      await before.close?.();
      await server.restart({ keepData: false });
      const later = await (await connected()).acquire(request());
      expect(later.token).toBeGreaterThan(earlier.token ?? Infinity);
    });

    it('serves waiters though a server that lost its data gives lower tokens', async () => {
      const [a, b] = [await connected(), await connected()];
      const hoursAhead = (hours: number): string => String((Date.now() + hours * 3_600_000) * 1_000);
      // As if its clock was an hour ahead, then two, until it restarts.
      await redis.set(KEY, hoursAhead(1), 'PX', 60_000);
      const short = request({ ttl: 1_000 });
      const held = await a.acquire(short);
      const first = b.acquire(short);
      await untilQueued(1);
      const last = a.acquire(short);
      await untilQueued(2);
      const waiting = b.acquire(short);
      await untilQueued(3);
      await redis.setrange(KEY, 0, hoursAhead(2));
      await held.release();
      await (await first).release();
      await last;
      // Its holder is gone for good, so no renewal reclaims its token.
      server.pause();
      await a.close?.();
      await server.restart({ keepData: false });
      const served = await waiting;
      expect(served.signal.aborted).toBe(false);
      await served.release();
    });

    it('releases what was released while Redis was away', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request({ ttl: 60_000 }));
      const waiting = b.acquire(request({ waitTime: 15_000 }));
      await untilQueued(1);
      server.pause();
      const released = expect(held.release()).rejects.toThrow(
        /the release is not confirmed \(Redis was silent/,
      );
      await cutLocally(a);
      server.resume();
      await released;
      await (await waiting).release();
    });

    it('keeps a holder when the server crashes and loads a snapshot older than the lease', async () => {
      const crashing = await startRedis();
      const a = await connected({ url: crashing.url });
      const held = await a.acquire(request({ ttl: 30_000 }));
      // Its lease has ended, as if the snapshot were old.
      await crashing.ask('SETRANGE', KEY, '17', String(Date.now() - 1_000));
      await crashing.ask('SAVE');
      await crashing.kill();
      await crashing.restart({ keepData: true });
      await eventually('extended', () =>
        held.extend(30_000).then(
          () => true,
          () => held.signal.aborted,
        ),
      );
      expect(held.signal.aborted).toBe(false);
      await held.release();
      await crashing.stop();
    });

    it('releases after a crash of the server what was released meanwhile', async () => {
      const durable = await startRedis({ args: ['--appendonly', 'yes', '--appendfsync', 'always'] });
      const [a, b] = [await connected({ url: durable.url }), await connected({ url: durable.url })];
      const held = await a.acquire(request({ ttl: 60_000 }));
      // Its own lease is how long it stays away from a lock that the restarted server may not know everything about.
      const waiting = b.acquire(request({ ttl: 1_000 }));
      await eventually('queued', async () => (await b.inspect?.('stock:1'))?.waiters.length === 1);
      await durable.kill();
      await expect(held.release()).rejects.toBeInstanceOf(LockUnavailableError);
      await durable.restart({ keepData: true });
      await (await waiting).release();
      await locks.close();
      await durable.stop();
    });

    it('rejects extensions and releases without a connection, also while another call waits', async () => {
      const a = await connected();
      const held = await a.acquire(request());
      const waiting = a.acquire(request({ ttl: 1_000 }));
      await untilQueued(1);
      await server.kill();
      await eventually('it is noticed', () =>
        a.acquire(request({ waitTime: 0 })).then(
          () => false,
          (error: unknown) => error instanceof LockUnavailableError,
        ),
      );
      await expect(held.extend(1_000)).rejects.toThrow(
        /^The lock store is unavailable for "stock:1": extending failed .* The lock is held until lease.signal aborts.$/,
      );
      await expect(held.release()).rejects.toBeInstanceOf(LockUnavailableError);
      await server.restart({ keepData: false });
      await (await waiting).release();
    });

    it('ends its old connection on the server when it makes a new one', async () => {
      const a = await connected();
      await redis.config('RESETSTAT');
      server.pause();
      await cutLocally(a);
      server.resume();
      await eventually('it was told to', async () =>
        /cmdstat_client\|kill:calls=[1-9]/.test(await redis.info('commandstats')),
      );
    });

    it('is busy when its wait ends behind another waiter, though their grant got lost on the way', async () => {
      const proxy = await TcpProxy.open(server);
      try {
        const [near, far] = [await connected(), await connected({ url: `redis://127.0.0.1:${proxy.port}` })];
        const held = await near.acquire(request());
        const first = far.acquire(request());
        await untilQueued(1);
        const second = far.acquire(request({ waitTime: 1_500 }));
        await untilQueued(2);
        proxy.fallSilent();
        await held.release();
        proxy.cut();
        proxy.speakAgain();
        const lease = await first;
        await expect(second).rejects.toBeInstanceOf(LockBusyError);
        await lease.release();
      } finally {
        await locks.close();
        await proxy.close();
      }
    });

    it('keeps its connection while many calls wait for replicas', async () => {
      const strategy = await connected({ replicas: 1 });
      await redis.config('RESETSTAT');
      const calls = Array.from({ length: 8 }, (_, call) =>
        strategy.acquire(request({ key: `stock:${call}` })),
      );
      for (const call of calls) await expect(call).rejects.toThrow(/only 0 of 1 replicas/);
      expect(await redis.info('commandstats')).not.toContain('cmdstat_hello');
    });

    it('keeps its connection when the process was busy for longer than Redis may be silent', async () => {
      const strategy = await connected();
      await redis.config('RESETSTAT');
      const free = strategy.acquire(request());
      await new Promise(setImmediate);
      const until = performance.now() + 2_300;
      while (performance.now() < until);
      await (await free).release();
      expect(await redis.info('commandstats')).not.toContain('cmdstat_hello');
    });

    it.each([
      { state: 'free', expected: 'granted' },
      { state: 'held', expected: 'LOCK_BUSY' },
    ])('never calls it unavailable after a blocked event loop ($state)', async ({ state, expected }) => {
      const [a, b] = [await connected(), await connected()];
      await (await b.acquire(request({ key: 'other' }))).release();
      if (state === 'held') await a.acquire(request());
      const call = outcome(b.acquire(request({ waitTime: 0 })));
      await blockFor(1_200);
      expect(await call).toBe(expected);
    });

    it('gives Redis time to answer when long work delays the command of a non-waiting call', async () => {
      const proxy = await TcpProxy.open(server);
      const strategy = await connected({ url: `redis://127.0.0.1:${proxy.port}` });
      await (await strategy.acquire(request({ key: 'other' }))).release();
      proxy.slowDown(20);
      const call = outcome(strategy.acquire(request({ waitTime: 0 })));
      const until = performance.now() + 1_200;
      while (performance.now() < until);
      const result = await call;
      await strategy.close?.();
      await proxy.close();
      expect(result).toBe('granted');
    });

    it('ignores a grant that arrives after its lease has expired', async () => {
      const proxy = await TcpProxy.open(server);
      const [near, far] = [await connected(), await connected({ url: `redis://127.0.0.1:${proxy.port}` })];
      const held = await near.acquire(request());
      let begun = false;
      const waiting = far.acquire(request({ ttl: 300 })).finally(() => (begun = true));
      await untilQueued(1);
      proxy.fallSilent();
      await held.release();
      const seen = await near.inspect?.('stock:1');
      expect(seen?.holders[0]?.token).toBeGreaterThan(held.token ?? Infinity);
      const next = await near.acquire(request());
      proxy.speakAgain();
      // Its answer comes behind the grant.
      await far.inspect?.('stock:1');
      expect(begun).toBe(false);
      await next.release();
      const late = await waiting;
      expect(late.token).toBeGreaterThan(next.token ?? Infinity);
      await late.release();
      await locks.close();
      await proxy.close();
    });

    it('aborts the signal before other calls can get the lock, when Redis is down', async () => {
      const a = await connected();
      const held = await a.acquire(request({ ttl: 2_000 }));
      // Timers are late on a busy machine, but keep their order.
      const isLostInTime = new Promise((resolve) => setTimeout(() => resolve(held.signal.aborted), 2_000));
      server.pause();
      try {
        expect(await isLostInTime).toBe(true);
        expect(held.signal.reason).toBeInstanceOf(LockLostError);
        expect(held.remaining).toBe(0);
        await expect(held.extend(100)).rejects.toBeInstanceOf(LockLostError);
        await held.release();
      } finally {
        server.resume();
      }
      await (await a.acquire(request())).release();
    });

    /** Waits until the client has noticed that the server is silent. */
    async function cutLocally(strategy: LockStrategy): Promise<void> {
      await expect(strategy.inspect?.('stock:1')).rejects.toBeInstanceOf(LockUnavailableError);
    }
  });

  describe('when Redis is away', () => {
    it('starts, fails within the wait time, and works when Redis comes', async () => {
      const gone = await startRedis();
      await gone.kill();
      const strategy = await connected({ url: gone.url });
      for (const waitTime of [100, 0]) {
        await expect(beforeTimer(1_000, strategy.acquire(request({ waitTime })))).rejects.toBeInstanceOf(
          LockUnavailableError,
        );
      }
      const waiting = strategy.acquire(request());
      await gone.restart({ keepData: false });
      await (await waiting).release();
      await strategy.close?.();
      await gone.stop();
      expect(printed()).toContain("can't be reached");
      expect(printed()).toContain('is back');
    });

    it('serves calls on more keys than it remembers, after all of them were aborted at once', async () => {
      const gone = await startRedis();
      await gone.kill();
      const strategy = await connected({ url: gone.url });
      const keys = Array.from({ length: 1_100 }, (_, id) => `stock:${id}`);
      const signal = AbortSignal.timeout(50);
      setMaxListeners(keys.length, signal);
      await Promise.allSettled(keys.map((key) => strategy.acquire(request({ key, signal }))));
      const calls = keys.reverse().map((key) => strategy.acquire(request({ key, waitTime: 5_000 })));
      const served = Promise.all(calls);
      await gone.restart({ keepData: false });
      for (const lease of await served) await lease.release();
      await strategy.close?.();
      await gone.stop();
    });

    it('goes on waiting when Redis goes away and comes back', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request({ ttl: 1_000 }));
      const waiting = b.acquire(request({ ttl: 1_000 }));
      await untilQueued(1);
      await server.kill();
      await eventually('the holder loses it', () => held.signal.aborted);
      await server.restart({ keepData: false });
      await held.release();
      await (await waiting).release();
    });
  });

  describe('in the grace period after a restart', () => {
    it('keeps a lock closed for ten seconds at most, not for its holdAtLeast', async () => {
      const a = await connected();
      await (await a.acquire(request({ key: 'other' }))).release();
      await server.restart({ keepData: false });
      await (await a.acquire(request({ ttl: 500, holdAtLeast: 3_600_000, waitTime: 20_000 }))).release();
      expect(printed()).toContain('Redis restarted or lost data');
    });

    it('says how long the lock stays closed, and why', async () => {
      const warnings: string[] = [];
      const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation((line: string) => {
        warnings.push(line);
      });
      const a = await connected();
      await (await a.acquire(request({ key: 'other' }))).release();
      await server.restart({ keepData: false });
      await eventually('connected again', () =>
        (a.inspect?.('stock:1') ?? Promise.reject(new Error('none'))).then(
          () => true,
          () => false,
        ),
      );
      const closed = /^"stock:1" stays closed for another [\d.]+ s, because its store restarted or lost data/;
      await expect(a.acquire(request({ waitTime: 0 }))).rejects.toThrow(closed);
      await expect(a.acquire(request({ waitTime: 500 }))).rejects.toThrow(closed);
      expect((await a.inspect?.('stock:1'))?.holders[0]?.name).toMatch(/^grace period: Redis lost data/);
      expect(warnings.filter((line) => line.includes('during a grace period, even'))).toEqual([
        expect.stringMatching(
          /^Redis restarted or lost data. .*no new call gets a lock .*even for a key that was not in use/,
        ),
      ]);
      warn.mockRestore();
    });
  });

  describe('shutting down', () => {
    it('rejects waiters, gives free locks until the end, and leaves nothing behind', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request());
      const waiting = b.acquire(request());
      await untilQueued(1);
      b.rejectWaiters?.();
      await expect(waiting).rejects.toBeInstanceOf(LockShutdownError);
      await untilQueued(0);
      await (await b.acquire(request({ key: 'other' }))).release();
      await b.close?.();
      await expect(b.acquire(request())).rejects.toBeInstanceOf(LockShutdownError);
      await held.release();
      await a.close?.();
      await eventually('no connections', async () => {
        const clients = String(await redis.client('LIST'));
        return !clients.includes('name=nestjs-distributed-lock');
      });
      expect(await redis.strlen(KEY)).toBe(16);
    });

    it('releases the locks of the last holders', async () => {
      const [a, b] = [await connected(), await connected()];
      const held = await a.acquire(request());
      const { signal } = held;
      await a.close?.();
      expect(signal.aborted).toBe(true);
      await held.release();
      await (await b.acquire(request({ waitTime: 1_000 }))).release();
    });

    it('answers a release that a silent Redis never will', async () => {
      const silent = await startRedis();
      const strategy = await connected({ url: silent.url });
      const held = await strategy.acquire(request());
      silent.pause();
      const released = held.release().catch((error: unknown) => error);
      await strategy.close?.();
      expect(await released).toBeInstanceOf(LockUnavailableError);
      await silent.stop();
    });

    it('does not wait for a Redis that is down', async () => {
      const gone = await startRedis();
      const strategy = await connected({ url: gone.url });
      await strategy.acquire(request());
      await gone.stop();
      await expect(beforeTimer(2_500, strategy.close?.())).resolves.toBeUndefined();
    });
  });
});
