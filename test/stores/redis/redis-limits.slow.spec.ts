import { Redis } from 'ioredis';
import { TcpProxy } from '../../support/tcp-proxy';
import { eventually } from '../../support/eventually';
import { request, RedisLocks } from '../../support/redis-locks';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import { LockBusyError } from '../../../libs/lock/src/contracts/lock-error';
import type {
  LockRequest,
  LockStrategy,
  StrategyLease,
} from '../../../libs/lock/src/contracts/lock-strategy';

const KEY = 'lock:{stock:1}';

const reading = (change: Partial<LockRequest> = {}): LockRequest => request({ limit: Infinity, ...change });

describe('the lock in Redis with limits', () => {
  let server: RedisServer;
  let redis: Redis;
  const locks = new RedisLocks(() => ({ url: server.url }));

  beforeAll(async () => {
    server = await startRedis();
    redis = new Redis(server.url);
  });

  afterAll(async () => {
    redis.disconnect();
    await server.stop();
  });

  afterEach(async () => {
    await locks.close();
    await redis.flushall();
  });

  const two = async (): Promise<readonly [LockStrategy, LockStrategy]> => [
    await locks.connected(),
    await locks.connected(),
  ];

  const untilQueued = (length: number): Promise<void> =>
    eventually(`${length} queued`, async () => (await redis.zcard(`${KEY}:queue`)) === length);

  it('lets three of 24 calls in at a time, over two processes', async () => {
    const processes = await two();
    let [inside, most] = [0, 0];
    const calls = Array.from({ length: 24 }, async (_, call) => {
      const lease = await processes[call % 2]?.acquire(request({ limit: 3 }));
      most = Math.max(most, (inside += 1));
      // Until it is full once: after that, each lets the next one in.
      await eventually('three are inside', () => most >= 3);
      inside -= 1;
      await lease?.release();
    });
    await Promise.all(calls);
    expect(most).toBe(3);
    await eventually('no residue', async () => (await redis.strlen(KEY)) === 16);
  });

  it('lets readers in together, then the writer that came after them, then later readers', async () => {
    const processes = await two();
    const order: string[] = [];
    const enter = async (
      name: string,
      strategy: LockStrategy | undefined,
      limit: number,
    ): Promise<StrategyLease> => {
      const lease = await strategy?.acquire(request({ limit }));
      order.push(name);
      return lease as StrategyLease;
    };
    const early = await Promise.all(
      Array.from({ length: 6 }, (_, reader) => enter('early', processes[reader % 2], Infinity)),
    );
    const writer = enter('writer', processes[0], 1);
    await untilQueued(1);
    const late = Array.from({ length: 6 }, (_, reader) => enter('late', processes[reader % 2], Infinity));
    await untilQueued(7);
    await expect(processes[1].acquire(reading({ waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    for (const lease of early) {
      expect(order).toHaveLength(6);
      await lease.release();
    }
    const written = await writer;
    await expect(processes[1].acquire(reading({ waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    expect(order).toHaveLength(7);
    await written.release();
    // All of them are inside before the first one leaves.
    for (const lease of await Promise.all(late)) await lease.release();
    expect(order).toEqual([...Array<string>(6).fill('early'), 'writer', ...Array<string>(6).fill('late')]);
  });

  it('keeps the order of readers and writers that one process calls at the same moment', async () => {
    const strategy = locks.instance();
    const order: number[] = [];
    const limits = [1, 1, 2, 1, 2, 2, 1, 1];
    await Promise.all(
      limits.map(async (limit, call) => {
        const lease = await strategy.acquire(request({ limit }));
        order.push(call);
        await lease.release();
      }),
    );
    expect(order).toEqual([...limits.keys()]);
  });

  it('lets one more call in, not two, when a holder dies', async () => {
    const proxy = await TcpProxy.open(server);
    const near = await locks.connected();
    const far = await locks.connected({ url: `redis://127.0.0.1:${proxy.port}` });
    const alive = await near.acquire(request({ limit: 2, ttl: 1_500 }));
    const dead = await far.acquire(request({ limit: 2, ttl: 1_500 }));
    proxy.fallSilent();
    const next = await near.acquire(request({ limit: 2, ttl: 1_500 }));
    expect(dead.isLost).toBe(true);
    expect(alive.isLost).toBe(false);
    await expect(near.acquire(request({ limit: 2, waitTime: 1_600 }))).rejects.toBeInstanceOf(LockBusyError);
    await Promise.all([alive.release(), next.release()]);
    proxy.speakAgain();
    await locks.close();
    await proxy.close();
  });

  it('lets all holders reclaim their leases after data loss, in any order', async () => {
    const [a, b] = await two();
    const held = [
      await a.acquire(request({ limit: 3, ttl: 3_000 })),
      await b.acquire(request({ limit: 3, ttl: 3_000 })),
      await a.acquire(request({ limit: 3, ttl: 3_000 })),
    ];
    await redis.flushall();
    for (const lease of [...held].reverse()) await lease.extend(3_000);
    expect((await a.inspect?.('stock:1'))?.holders.filter(({ token }) => token !== undefined)).toHaveLength(
      3,
    );
    expect(held.map(({ isLost }) => isLost)).toEqual([false, false, false]);
    await Promise.all(held.map((lease) => lease.release()));
  });

  it('keeps one more call out for holdAtLeast after a release', async () => {
    const [a, b] = await two();
    const start = performance.now();
    await (await a.acquire(request({ limit: 2, holdAtLeast: 1_000 }))).release();
    const second = await b.acquire(request({ limit: 2, waitTime: 0 }));
    const third = await b.acquire(request({ limit: 2 }));
    expect(performance.now() - start).toBeGreaterThanOrEqual(1_000);
    await Promise.all([second.release(), third.release()]);
  });

  it('shows all holders, and releases them all by force', async () => {
    const [a, b] = await two();
    const held = [await a.acquire(reading()), await b.acquire(reading()), await b.acquire(reading())];
    const writer = a.acquire(request());
    await untilQueued(1);
    const seen = await b.inspect?.('stock:1');
    expect(seen?.holders.map(({ token }) => token)).toEqual(held.map(({ token }) => token));
    expect(seen?.waiters).toHaveLength(1);
    expect(await b.forceRelease?.('stock:1')).toBe(true);
    await eventually('all have lost it', () => held.every(({ isLost }) => isLost));
    await (await writer).release();
  });

  describe('and many holders', () => {
    /** So long that no lease is renewed or expires by itself. */
    const LONG_WAIT = { ttl: 600_000, waitTime: 600_000 };

    const enter = (processes: readonly LockStrategy[], count: number, limit = Infinity) =>
      Array.from({ length: count }, (_, call) =>
        processes[call % processes.length].acquire(request({ ...LONG_WAIT, limit })),
      );

    async function figure(section: string, pattern: RegExp): Promise<number> {
      return Number(pattern.exec(await redis.info(section))?.[1] ?? 0);
    }

    const ARRIVALS = {
      'at once': (processes: readonly LockStrategy[], limit: number) =>
        Promise.all(enter(processes, 1_000, limit)),
      async 'one by one'(processes: readonly LockStrategy[], limit: number) {
        const leases: StrategyLease[] = [];
        for (let call = 0; call < 1_000; call += 1)
          leases.push(await enter([processes[call % processes.length]], 1, limit)[0]);
        return leases;
      },
      async 'behind a writer'(processes: readonly LockStrategy[], limit: number) {
        const writer = await processes[0].acquire(request(LONG_WAIT));
        const calls = enter(processes, 1_000, limit);
        await untilQueued(1_000);
        await writer.release();
        return Promise.all(calls);
      },
    };

    it.each([
      ['at once', 1, Infinity],
      ['one by one', 4, Infinity],
      ['behind a writer', 4, Infinity],
      ['one by one', 1, 1_000],
    ] as const)(
      'seldom reads or reports all of 1,000 that come %s, from %i processes, with limit %d',
      async (arrival, count, limit) => {
        const processes = await Promise.all(Array.from({ length: count }, () => locks.connected()));
        await redis.config('RESETSTAT');
        const leases = await ARRIVALS[arrival](processes, limit);
        expect(new Set(leases.map(({ token }) => token)).size).toBe(1_000);
        const writer = processes[0].acquire(request(LONG_WAIT));
        for (const lease of leases) await lease.extend(LONG_WAIT.ttl);
        // Not in the order of the state.
        for (let call = 0; call < 1_000; call += 1) await leases[(call * 7) % 1_000].release();
        expect((await writer).token).toBeGreaterThan(Math.max(...leases.map(({ token = 0 }) => token)));
        // Of 3,000 commands. The first and last few holders are read and written whole.
        expect(await figure('commandstats', /cmdstat_get:calls=(\d+)/)).toBeLessThan(100);
        expect(await figure('commandstats', /cmdstat_set:calls=(\d+)/)).toBeLessThan(100);
        expect(await figure('stats', /total_net_output_bytes:(\d+)/)).toBeLessThan(1_000_000);
      },
      120_000,
    );

    it('lets the 5,001st reader wait for a place, while other locks work', async () => {
      const [a, b] = await two();
      const [first] = await Promise.all(enter([a, b], 5_000));
      await expect(b.acquire(reading({ waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
      const [next] = enter([b], 1);
      await untilQueued(1);
      await (await a.acquire(request({ key: 'other' }))).release();
      await first.release();
      expect((await next).isLost).toBe(false);
    }, 120_000);

    it('shows each holder, and releases one by its token', async () => {
      const [a, b] = await two();
      const [done, forced, ...others] = await Promise.all(enter([a], 100));
      await done.release();
      expect(await b.forceRelease?.('stock:1', done.token)).toBe(false);
      expect(await b.forceRelease?.('stock:1', forced.token)).toBe(true);
      await eventually('it has lost the lock', () => forced.isLost === true);
      await Promise.all(others.map((lease) => lease.extend(LONG_WAIT.ttl)));
      await others.pop()?.release();
      const seen = await b.inspect?.('stock:1');
      expect(seen?.holders.map(({ token }) => token)).toEqual(others.map(({ token }) => token));
    });

    it('lets 300 reclaim their leases after data loss, without reading all each time', async () => {
      const processes = await two();
      const leases = await Promise.all(enter(processes, 300));
      await redis.flushall();
      await redis.config('RESETSTAT');
      for (let call = 0; call < 600; call += 1) await leases[(call * 7) % 300].extend(LONG_WAIT.ttl);
      for (const lease of leases.splice(200)) await lease.release();
      expect(await figure('commandstats', /cmdstat_set:calls=(\d+)/)).toBeLessThan(50);
      const seen = await processes[0].inspect?.('stock:1');
      expect(seen?.holders.flatMap(({ token }) => token ?? [])).toEqual(
        leases.map(({ token }) => token).sort(),
      );
    });

    it.each(['getrange', 'setrange', 'pttl'])('works where an ACL forbids %s', async (command) => {
      const processes = await two();
      await redis.call('ACL', 'SETUSER', 'default', `-${command}`);
      try {
        const leases = await Promise.all(enter(processes, 40));
        await expect(processes[0].acquire(request({ waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
        for (const lease of leases) await lease.extend(LONG_WAIT.ttl);
        for (const lease of leases) await lease.release();
        expect(await redis.strlen(KEY)).toBe(16);
      } finally {
        await redis.call('ACL', 'SETUSER', 'default', `+${command}`);
      }
    });
  });
});
