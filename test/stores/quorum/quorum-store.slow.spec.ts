import { Logger } from '@nestjs/common';
import { eventually } from '../../support/eventually';
import { blockFor, Masters, outcome, lockRequest } from '../../support/masters';
import { StatementProxy } from '../../support/statement-proxy';
import type { LockStrategy, StrategyLease } from '../../../libs/lock/src/contracts/lock-strategy';

Logger.overrideLogger(false);

/** The masters must answer within half of it, also on a busy machine. */
const TTL = 2_000;

describe('a lease of quorumLock', () => {
  let masters: Masters;
  let lock: LockStrategy;
  let other: LockStrategy;

  const begin = async (count: number): Promise<void> => {
    masters = await Masters.start(count);
    lock = await masters.lock();
    other = await masters.lock();
  };
  beforeEach(() => begin(3));
  afterEach(() => masters.stop());

  it('is renewed for as long as it is held, and not after its release', async () => {
    const request = lockRequest({ ttl: TTL, waitTime: 5_000 });
    const lease = await lock.acquire(request);
    expect(await outcome(other.acquire({ ...request, waitTime: 2 * TTL }))).toBe('LOCK_BUSY');
    expect(lease.signal.aborted).toBe(false);
    expect(lease.remaining).toBeGreaterThan(0);
    await lease.release();
    const commands = await scriptsRun(masters);
    const next = await other.acquire({ ...request, ttl: 60_000, waitTime: TTL });
    await next.release();
    await new Promise((resolve) => setTimeout(resolve, TTL));
    // One acquire and one release of the other; a renewal of the first would be one more.
    expect((await scriptsRun(masters)) - commands).toBe(2);
  });

  it('renews without haste: three times a ttl, also when no master answers', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: TTL, waitTime: 5_000 }));
    const begun = performance.now();
    const before = await scriptsRun(masters);
    await eventually('it was renewed three times', async () => (await scriptsRun(masters)) - before >= 3);
    const renewals = (await scriptsRun(masters)) - before;
    expect(renewals).toBeLessThanOrEqual((3 * (performance.now() - begun)) / TTL + 1);
    await lease.release();
  });

  it('ends for its holder before any master of its majority forgets it', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: TTL, waitTime: 5_000 }));
    for (let look = 0; look < 20; look += 1) {
      const deadline = Date.now() + lease.remaining;
      // A renewal in between lets the masters remember it longer, never shorter.
      expect(deadline).toBeLessThan(Math.min(...(await endsOf(masters, lease.key))));
      await new Promise((resolve) => setTimeout(resolve, 20));
    }
    masters.servers.forEach((server) => server.pause());
    // Timers are late on a busy machine, but keep their order.
    expect(await new Promise((resolve) => setTimeout(() => resolve(lease.signal.aborted), TTL))).toBe(true);
    masters.servers.forEach((server) => server.resume());
    expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST', key: lease.key, strategy: 'quorum' });
    expect(lease.remaining).toBe(0);
  });

  it('survives a renewal that fails', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: 1_500 }));
    masters.servers[0]?.pause();
    masters.servers[1]?.pause();
    // The renewal after 500 ms gets one vote of three in the 250 ms that the masters have.
    await eventually('the renewal has failed', () => lease.remaining < 650);
    masters.servers[0]?.resume();
    await eventually('it was tried again', () => lease.remaining > 1_000);
    masters.servers[1]?.resume();
    expect(lease.signal.aborted).toBe(false);
    await lease.release();
    await masters.untilFree(lease.key);
  });

  it('is lost at its deadline without a majority, and its late release is harmless', async () => {
    const request = lockRequest({ ttl: TTL, waitTime: 5_000 });
    const lease = await lock.acquire(request);
    masters.servers[0]?.pause();
    masters.servers[1]?.pause();
    await lostAt(lease);
    await lease.release();
    await expect(lease.extend(1_000)).rejects.toBe(lease.signal.reason);
    masters.servers[0]?.resume();
    masters.servers[1]?.resume();
    const next = await other.acquire({ ...request, waitTime: 5_000 });
    const holders = await masters.values(request.key);
    await lease.release();
    expect(await masters.values(request.key)).toEqual(holders);
    expect(next.signal.aborted).toBe(false);
    await next.release();
  });

  it('is lost at once when a majority has another holder', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: 1_500 }));
    await masters.occupy(lease.key, ['somebody', 'somebody', null]);
    await eventually('the loss is noticed', () => lease.signal.aborted, 1_200);
    await expect(lease.extend(1_000)).rejects.toBe(lease.signal.reason);
    await lease.release();
    await eventually('the third is free', async () => (await masters.values(lease.key))[2] === null);
    expect(await masters.values(lease.key)).toEqual(['somebody', 'somebody', null]);
  });

  it('is kept when one of three masters refuses it', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: TTL, waitTime: 5_000 }));
    await masters.occupy(lease.key, ['somebody', null, null]);
    const before = await scriptsRun(masters);
    await eventually('it was renewed for a ttl', async () => (await scriptsRun(masters)) - before > 3);
    expect(lease.signal.aborted).toBe(false);
    expect(lease.remaining).toBeGreaterThan(0);
    await lease.release();
    expect(await masters.values(lease.key)).toEqual(['somebody', null, null]);
  });

  it('is kept when one master refuses it and another one is down', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: 1_500 }));
    await masters.occupy(lease.key, ['somebody', null, null]);
    masters.servers[1]?.pause();
    await eventually('the renewal has failed', () => lease.remaining < 650);
    expect(lease.signal.aborted).toBe(false);
    masters.servers[1]?.resume();
    await eventually('it was tried again', () => lease.remaining > 1_000);
    await lease.release();
  });

  it('is restored on masters that forgot it, so that all can restart in turn', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: TTL, waitTime: 5_000 }));
    const [value] = await masters.values(lease.key);
    for (const [index, server] of masters.servers.entries()) {
      await server.restart({ keepData: false });
      await eventually(
        `master ${index} has it again`,
        async () => (await masters.values(lease.key))[index] === value,
      );
    }
    expect(lease.signal.aborted).toBe(false);
    expect(await outcome(other.acquire(lockRequest({ key: lease.key })))).toBe('LOCK_BUSY');
    await lease.release();
    await masters.untilFree(lease.key);
  });

  it('is extended on the masters, and never shortened', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: TTL, waitTime: 5_000 }));
    const askedAt = performance.now();
    await lease.extend(60_000);
    expect(lease.remaining).toBeGreaterThan(59_900 - (performance.now() - askedAt));
    await lease.extend(10);
    // Longer than until the next renewal.
    expect(await outcome(other.acquire(lockRequest({ key: lease.key, waitTime: TTL / 2 })))).toBe(
      'LOCK_BUSY',
    );
    const shortest = Math.min(...(await lifetimesOf(masters, lease.key)), lease.remaining);
    expect(shortest).toBeGreaterThan(59_000 - (performance.now() - askedAt));
    await lease.release();
    await expect(lease.extend(10)).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
    await masters.untilFree(lease.key);
  });

  it('counts an extension from when it was sent, not from when its answers were read', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: 60_000 }));
    const extension = lease.extend(100_000);
    await blockFor(400);
    await extension;
    expect(lease.remaining).toBeLessThan(99_700);
    await lease.release();
  });

  it('rejects an extension without a majority, and is held until its deadline', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: 3_000 }));
    masters.servers[0]?.pause();
    masters.servers[1]?.pause();
    await expect(lease.extend(10_000)).rejects.toMatchObject({ code: 'LOCK_UNAVAILABLE' });
    expect(lease.signal.aborted).toBe(false);
    expect(lease.remaining).toBeGreaterThan(0);
  });

  it('rejects its release when a majority of the masters is down', async () => {
    const lease = await lock.acquire(lockRequest());
    await Promise.all(masters.servers.slice(1).map((server) => server.kill()));
    await expect(lease.release()).rejects.toThrow(/2 of its 3 nodes.*The release is not confirmed/);
  });

  it('lets its strategy close when the release is not confirmed', async () => {
    const lease = await lock.acquire(lockRequest());
    masters.servers.slice(1).forEach((server) => server.pause());
    const released = outcome(lease.release());
    await lock.close?.();
    expect(await released).toBe('LOCK_UNAVAILABLE');
  });

  it('notices soon that it was taken away, also when it was extended for long', async () => {
    const lease = await lock.acquire(lockRequest({ ttl: TTL }));
    await lease.extend(600_000);
    await other.forceRelease?.(lease.key);
    await lostAt(lease);
    expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST' });
  });

  it('is not brought back by an extension that is under way at its release', async () => {
    for (let round = 0; round < 100; round += 1) {
      const lease = await lock.acquire(lockRequest({ ttl: 60_000 }));
      const extension = outcome(lease.extend(120_000));
      if (round % 2 === 1) await Promise.resolve();
      await lease.release();
      expect(['granted', 'LOCK_NOT_OWNED']).toContain(await extension);
      expect(await masters.values(lease.key)).toEqual([null, null, null]);
    }
  });

  describe('with a command that reaches all masters late', () => {
    const SCRIPT = /evalsha/i;
    let proxies: StatementProxy[];
    let late: LockStrategy;

    beforeEach(async () => {
      proxies = await Promise.all(masters.urls.map((url) => StatementProxy.open(url)));
      late = await masters.lock({ nodes: proxies.map(({ url }) => url), nodeTimeout: 20_000 });
      other = await masters.lock({ nodeTimeout: 20_000 });
      // A master runs a late script only if it knows it.
      const lease = await late.acquire(lockRequest({ ttl: 60_000, waitTime: 20_000 }));
      await lease.extend(120_000);
      await lease.release();
    });
    afterEach(async () => {
      await masters.closeLocks();
      await Promise.all(proxies.map((proxy) => proxy.close()));
    });

    /** Breaks the connections, and keeps the command of this step until {@link deliver}. */
    async function delay(step: () => Promise<unknown>): Promise<void> {
      for (const proxy of proxies) proxy.cause('delay', SCRIPT);
      expect(await outcome(step())).toBe('LOCK_UNAVAILABLE');
      expect(proxies.map(({ pending }) => pending)).toEqual([0, 0, 0]);
    }

    async function deliver(): Promise<void> {
      await Promise.all(proxies.map((proxy) => proxy.deliver()));
    }

    it.each(['take', 'renewal', 'release'])(
      'leaves the next holder alone after a late %s',
      async (command) => {
        const request = lockRequest({ ttl: 60_000 });
        if (command === 'take') {
          // The second try gets the lock.
          for (const proxy of proxies) proxy.cause('delay', SCRIPT);
          await (await late.acquire(request)).release();
          await masters.untilFree(request.key);
        } else {
          const lease = await late.acquire(request);
          await delay(() => (command === 'renewal' ? lease.extend(120_000) : lease.release()));
          await other.forceRelease?.(request.key);
        }
        const next = await other.acquire({ ...request, ttl: 600_000 });
        const holders = await masters.values(request.key);
        await deliver();
        expect(await masters.values(request.key)).toEqual(holders);
        expect(Math.min(...(await lifetimesOf(masters, request.key)))).toBeGreaterThan(480_000);
        await next.extend(1_200_000);
      },
    );

    it('is not brought back by a late renewal after its release', async () => {
      const lease = await late.acquire(lockRequest({ ttl: 60_000 }));
      await delay(() => lease.extend(120_000));
      await eventually('all masters are connected again', () => extendsOnAll(lease, 180_000));
      await lease.release();
      // The release resolves with a majority.
      await eventually('all masters have released', async () =>
        (await masters.values(lease.key)).every((value) => value === null),
      );
      await deliver();
      expect(await masters.values(lease.key)).toEqual([null, null, null]);
    });

    it('is not shortened by a late renewal after an extension', async () => {
      const lease = await late.acquire(lockRequest({ ttl: 60_000 }));
      await delay(() => lease.extend(120_000));
      await eventually('all masters are connected again', () => extendsOnAll(lease, 600_000));
      await deliver();
      expect(Math.min(...(await lifetimesOf(masters, lease.key)))).toBeGreaterThan(480_000);
    });

    /** Whether every master has got an extension beyond this duration. */
    async function extendsOnAll(lease: StrategyLease, duration: number): Promise<boolean> {
      await outcome(lease.extend(duration + 30_000));
      return Math.min(...(await lifetimesOf(masters, lease.key))) > duration;
    }
  });

  it('keeps others out for holdAtLeast after its release, not longer', async () => {
    const request = lockRequest({ holdAtLeast: 500, ttl: 60_000 });
    const takenAt = performance.now();
    const lease = await lock.acquire(request);
    await lease.release();
    const take = async (strategy: LockStrategy) => {
      const next = await strategy.acquire({ ...request, holdAtLeast: 0, waitTime: 30_000 });
      expect(performance.now() - takenAt).toBeGreaterThanOrEqual(500);
      await next.release();
    };
    await Promise.all([lock, other].map(take));
  });

  it('keeps others out for holdAtLeast when the application of its holder ends', async () => {
    const request = lockRequest({ holdAtLeast: 600_000, ttl: 30_000 });
    const released = await lock.acquire(request);
    await released.release();
    const held = await lock.acquire({ ...lockRequest({ holdAtLeast: 600_000, ttl: 30_000 }) });
    await lock.close?.();
    for (const { key } of [released, held]) {
      expect(await outcome(other.acquire(lockRequest({ key })))).toBe('LOCK_BUSY');
      expect(Math.min(...(await lifetimesOf(masters, key)))).toBeGreaterThan(480_000);
    }
  });

  it('covers holdAtLeast from the start, because its holder may die at once', async () => {
    const lease = await lock.acquire(lockRequest({ holdAtLeast: 600_000, ttl: 30_000 }));
    expect(Math.min(...(await lifetimesOf(masters, lease.key)))).toBeGreaterThan(480_000);
  });
});

/** How many scripts the third master has run: it is never away. */
async function scriptsRun(masters: Masters): Promise<number> {
  const [, , server] = masters.servers;
  if (server === undefined) throw new Error('There must be three masters.');
  const stats = await masters.client(server).info('commandstats');
  return Number(/cmdstat_evalsha:calls=(\d+)/.exec(stats)?.[1] ?? 0);
}

/** Milliseconds until each master forgets the lock. */
function lifetimesOf(masters: Masters, name: string): Promise<number[]> {
  return Promise.all(masters.servers.map((server) => masters.client(server).pttl(`quorum-lock:${name}`)));
}

/** When each master forgets the lock, by the clock of this machine. */
async function endsOf(masters: Masters, name: string): Promise<number[]> {
  const ends = masters.servers.map((server) => masters.client(server).eval(END_OF, 1, `quorum-lock:${name}`));
  return (await Promise.all(ends)).map(Number);
}

const END_OF = `
  local time = redis.call('time')
  return string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000) + redis.call('pttl', KEYS[1]))
`;

function lostAt(lease: StrategyLease): Promise<void> {
  return eventually('the signal aborts', () => lease.signal.aborted);
}
