import { Socket } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { Redis } from 'ioredis';
import { Redis as Redis5 } from 'ioredis5';
import { eventually } from '../../support/eventually';
import { blockFor, Masters, outcome, lockRequest } from '../../support/masters';
import type { LockStrategy } from '../../../libs/lock/src/contracts/lock-strategy';

describe('quorumLock', () => {
  let masters: Masters;
  let lock: LockStrategy;
  let other: LockStrategy;
  const lines: string[] = [];

  const begin = async (count: number): Promise<void> => {
    const note = (line: string): number => lines.push(line);
    Logger.overrideLogger({ log: note, warn: note, error: note });
    lines.length = 0;
    masters = await Masters.start(count);
    lock = await masters.lock();
    other = await masters.lock();
  };
  afterEach(() => masters.stop());

  describe('on three masters', () => {
    beforeEach(() => begin(3));

    it('rejects waiters at the shutdown, and gives free locks until the end', async () => {
      const request = lockRequest({ waitTime: 10_000 });
      const held = await other.acquire(request);
      const waiting = [1, 2].map(() => outcome(lock.acquire(request)));
      await eventually('they wait', async () => (await lock.inspect?.(request.key))?.waiters.length === 2);
      lock.rejectWaiters?.();
      expect(await Promise.all(waiting)).toEqual(['LOCK_SHUTDOWN', 'LOCK_SHUTDOWN']);
      await (await lock.acquire(lockRequest())).release();
      await lock.close?.();
      expect(await outcome(lock.acquire(lockRequest()))).toBe('LOCK_SHUTDOWN');
      await held.release();
    });

    // Otherwise a job that runs rarely finds its connections dead.
    it.each([
      ['ioredis 5', Redis5 as unknown as typeof Redis],
      ['ioredis 6', Redis],
    ])('lets no firewall forget an idle connection of %s', async (_, Client) => {
      const keepAlive = jest.spyOn(Socket.prototype, 'setKeepAlive');
      await masters.lock({ nodes: masters.urls.map((url) => new Client(url, { lazyConnect: true })) });
      const pauses = keepAlive.mock.calls.map(([, pause]) => pause ?? 0);
      keepAlive.mockRestore();
      expect(pauses.length).toBeGreaterThan(0);
      // With 0 it is the system's: two hours.
      expect(pauses.filter((pause) => pause === 0 || pause > 60_000)).toEqual([]);
    });

    it('takes the lock on every master, and leaves nothing behind', async () => {
      const request = lockRequest();
      const lease = await lock.acquire(request);
      const [value, ...others] = await masters.values(request.key);
      expect(value).toEqual(expect.any(String));
      expect(others).toEqual([value, value]);
      expect(await other.inspect?.(request.key)).toMatchObject({ holders: [{ name: `the value ${value}` }] });
      await lease.release();
      await masters.untilFree(request.key);
    });

    it('asks the masters no more often when more calls of a process wait', async () => {
      const request = lockRequest({ waitTime: 30_000, ttl: 30_000 });
      const lease = await lock.acquire(request);
      const aborts = Array.from({ length: 50 }, () => new AbortController());
      const before = await scriptsRun(masters);
      const waiting = aborts.map(({ signal }) => outcome(other.acquire({ ...request, signal })));
      // At least 10 ms between tries, each of two scripts.
      const begun = performance.now();
      await eventually('ten tries were made', async () => (await scriptsRun(masters)) - before >= 20);
      const tries = ((await scriptsRun(masters)) - before) / 2;
      expect(tries).toBeLessThanOrEqual((performance.now() - begun) / 10 + 2);
      for (const abort of aborts) abort.abort(Object.assign(new Error('enough'), { code: 'ENOUGH' }));
      expect(new Set(await Promise.all(waiting))).toEqual(new Set(['ENOUGH']));
      await lease.release();
    });

    it('gives other processes a chance when its own calls always want the lock', async () => {
      const busy = await masters.lock({ retryDelay: 200 });
      const request = lockRequest({ waitTime: 30_000, ttl: 10_000 });
      let lastTurn = performance.now();
      let longestGap = 0;
      const callers = Array.from({ length: 3 }, async () => {
        while (longestGap < 300) {
          const lease = await busy.acquire(request);
          longestGap = Math.max(longestGap, performance.now() - lastTurn);
          await new Promise((resolve) => setTimeout(resolve, 5));
          lastTurn = performance.now();
          await lease.release();
        }
      });
      await Promise.all(callers);
    });

    it('releases a lock that arrives after the abort', async () => {
      for (let round = 0; round < 20; round += 1) {
        const abort = new AbortController();
        const request = lockRequest({ signal: abort.signal, ttl: 60_000 });
        const taking = outcome(lock.acquire(request));
        for (let turn = 0; turn < round; turn += 1) await new Promise((resolve) => setImmediate(resolve));
        abort.abort(Object.assign(new Error('enough'), { code: 'ENOUGH' }));
        const answer = await taking;
        expect(['granted', 'ENOUGH']).toContain(answer);
        if (answer === 'ENOUGH') await masters.untilFree(request.key);
      }
    });

    it.each([0, 60_000])(
      'releases a lock whose answers came too late, with holdAtLeast: %i',
      async (holdAtLeast) => {
        const request = lockRequest({ ttl: 400, holdAtLeast });
        const taking = lock.acquire(request).then(
          () => new Error('granted'),
          (thrown: Error) => thrown,
        );
        await blockFor(500);
        expect((await taking).message).toMatch(/its answers took \d+ ms of a ttl of 400 ms/);
        await masters.untilFree(request.key);
      },
    );

    it('is busy when the votes stay split', async () => {
      const { key } = lockRequest();
      await masters.occupy(key, ['one', 'two', null]);
      expect(await outcome(lock.acquire(lockRequest({ key })))).toBe('LOCK_BUSY');
      expect(await masters.values(key)).toEqual(['one', 'two', null]);
    });

    it('lets a non-waiting call in when others split the votes and gave up', async () => {
      for (let round = 0; round < 5; round += 1) {
        const { key } = lockRequest();
        await masters.occupy(key, ['one', 'two', null], 10);
        const lease = await lock.acquire(lockRequest({ key }));
        await lease.release();
      }
    });

    it('aborts the signal when the application ends, and releases the lock', async () => {
      const request = lockRequest();
      const lease = await lock.acquire(request);
      await lock.close?.();
      expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST', strategy: 'quorum' });
      await masters.untilFree(request.key);
    });

    it('rejects two nodes that are one server', async () => {
      const [first, second] = masters.servers;
      const nodes = [first?.url ?? '', second?.url ?? '', `redis://localhost:${first?.port}`];
      await expect(masters.lock({ nodes })).rejects.toThrow(/two of the nodes are the same server/);
    });

    it('works where INFO is forbidden, and keeps passwords out of errors and the log', async () => {
      const withPassword = masters.urls.map((url) => url.replace('redis://', 'redis://locker:secret@'));
      const stranger = await masters.lock({ nodes: withPassword });
      const error = await stranger.acquire(lockRequest()).catch((thrown: unknown) => thrown);
      expect(String(error)).toMatch(/WRONGPASS/);
      expect([String(error), ...lines].join()).not.toContain('secret');
      // Of ioredis, for its own ready check.
      const warn = jest.spyOn(console, 'warn').mockReturnValue(undefined);
      const rights = ['on', '>secret', '~*', '+@all', '-info'];
      for (const server of masters.servers) {
        await masters.client(server).call('ACL', 'SETUSER', 'locker', ...rights);
      }
      await (await stranger.acquire(lockRequest({ waitTime: 10_000 }))).release();
      warn.mockRestore();
    });

    it.each([
      ['ioredis 6', Redis],
      ['ioredis 5', Redis5 as unknown as typeof Redis],
    ])('takes the options of a client of %s, and leaves the client alone', async (_, Client) => {
      const [first, second, third] = masters.urls;
      const client = new Client(first ?? '', { db: 3 });
      const copied = await masters.lock({ nodes: [client, second ?? '', third ?? ''], prefix: 'p:' });
      const lease = await copied.acquire(lockRequest());
      // The lock is granted as soon as the other two have agreed.
      const value = (): Promise<string | null> => client.get(`p:${lease.key}`);
      await eventually('the node has the lock', async () => /^[0-9a-f]{32}$/.test((await value()) ?? ''));
      await lease.release();
      await copied.close?.();
      expect(await client.ping()).toBe('PONG');
      client.disconnect();
    });

    it('reconnects and counts votes, whatever the options of its nodes say', async () => {
      const nodes = masters.servers.map(({ port }) => ({
        port,
        retryStrategy: () => null,
        stringNumbers: true,
      }));
      const copied = await masters.lock({ nodes });
      await (await copied.acquire(lockRequest())).release();
      for (const server of masters.servers)
        await masters.client(server).call('CLIENT', 'KILL', 'TYPE', 'normal');
      await (await copied.acquire(lockRequest({ waitTime: 10_000 }))).release();
    });
  });

  describe('with one of three masters paused', () => {
    beforeEach(async () => {
      await begin(3);
      masters.servers[0]?.pause();
    });

    it('works with the other two, and is busy when another call has the lock', async () => {
      const request = lockRequest();
      for (let round = 0; round < 5; round += 1) {
        const lease = await lock.acquire(request);
        expect(await outcome(other.acquire(request))).toBe('LOCK_BUSY');
        await lease.release();
      }
    });

    it('releases what the paused master grants when it goes on', async () => {
      const { key } = lockRequest();
      await masters.occupy(key, [null, 'somebody', 'somebody']);
      expect(await outcome(lock.acquire(lockRequest({ key, ttl: 60_000 })))).toBe('LOCK_BUSY');
      const lease = await other.acquire(lockRequest({ ttl: 60_000 }));
      await lease.release();
      masters.servers[0]?.resume();
      await masters.untilFree(key, masters.servers.slice(0, 1));
      await masters.untilFree(lease.key);
    });

    it('drops its connection, logs that once, and uses it again when it is back', async () => {
      const isTold = (what: string): boolean => lines.some((line) => line.includes(what));
      await eventually('it is given up', async () => {
        await (await lock.acquire(lockRequest())).release();
        return isTold('is unavailable');
      });
      masters.servers[0]?.resume();
      await eventually('it is back', () => isTold('is back'));
      const lease = await lock.acquire(lockRequest());
      expect(await masters.values(lease.key)).not.toContain(null);
      expect(lines).toHaveLength(2);
    });
  });

  describe('with two of three masters paused', () => {
    beforeEach(async () => {
      await begin(3);
      masters.servers.slice(0, 2).forEach((server) => server.pause());
    });

    it('is unavailable, never busy, and names the nodes', async () => {
      const { key } = lockRequest();
      const waits = [0, 50, 300].map((waitTime) => lock.acquire(lockRequest({ key, waitTime })));
      const errors = await Promise.all(waits.map((wait) => wait.catch((error: unknown) => error)));
      for (const error of errors) {
        expect(error).toMatchObject({ code: 'LOCK_UNAVAILABLE', key, strategy: 'quorum' });
        for (const { port } of masters.servers.slice(0, 2)) expect(String(error)).toContain(`:${port}`);
      }
      expect(await outcome(Promise.resolve(lock.inspect?.(key)))).toBe('LOCK_UNAVAILABLE');
      expect(await outcome(Promise.resolve(lock.forceRelease?.(key)))).toBe('LOCK_UNAVAILABLE');
    });

    it('serves waiters when they are back, and no call that gave up', async () => {
      const gone = lockRequest({ ttl: 60_000 });
      expect(await outcome(lock.acquire(gone))).toBe('LOCK_UNAVAILABLE');
      const waiting = lock.acquire(lockRequest({ waitTime: 20_000 }));
      masters.servers.slice(0, 2).forEach((server) => server.resume());
      await (await waiting).release();
      await masters.untilFree(gone.key);
    });

    it('ends at an abort, and when the application ends', async () => {
      const abort = new AbortController();
      const aborted = outcome(lock.acquire(lockRequest({ waitTime: 60_000, signal: abort.signal })));
      const waiting = outcome(lock.acquire(lockRequest({ waitTime: 60_000 })));
      abort.abort(Object.assign(new Error('enough'), { code: 'ENOUGH' }));
      expect(await aborted).toBe('ENOUGH');
      await lock.close?.();
      expect(await waiting).toBe('LOCK_SHUTDOWN');
    });
  });

  it('keeps others out for one ttl at most after a call that gave up, whatever its holdAtLeast', async () => {
    await begin(3);
    await (await lock.acquire(lockRequest({ holdAtLeast: 1 }))).release();
    masters.servers.forEach((server) => server.pause());
    // Silent connections end 5 s after this command. So the next call can't take its own back, which the masters read later.
    const first = outcome(lock.acquire(lockRequest()));
    await sleep(4_500);
    const { key, ...gone } = lockRequest({ holdAtLeast: 600_000 });
    expect(await outcome(lock.acquire({ ...gone, key }))).toBe('LOCK_UNAVAILABLE');
    expect(await first).toBe('LOCK_UNAVAILABLE');
    masters.servers.forEach((server) => server.resume());
    await (await other.acquire(lockRequest({ key, waitTime: 20_000 }))).release();
  });

  it('starts while all masters are dead, is unavailable, and works when they are back', async () => {
    await begin(3);
    await Promise.all(masters.servers.map((server) => server.kill()));
    const late = await masters.lock();
    await expect(late.acquire(lockRequest())).rejects.toThrow(/ECONNREFUSED/);
    const waiting = late.acquire(lockRequest({ waitTime: 20_000 }));
    await Promise.all(masters.servers.map((server) => server.restart({ keepData: true })));
    await (await waiting).release();
  });

  it('needs three of five masters', async () => {
    await begin(5);
    await masters.servers[0]?.kill();
    await masters.servers[1]?.kill();
    const request = lockRequest();
    const lease = await lock.acquire(request);
    expect(await outcome(other.acquire(request))).toBe('LOCK_BUSY');
    await lease.release();
    await masters.servers[4]?.kill();
    expect(await outcome(lock.acquire(request))).toBe('LOCK_UNAVAILABLE');
  });
});

/** How many scripts the first master has run. */
async function scriptsRun(masters: Masters): Promise<number> {
  const [server] = masters.servers;
  if (server === undefined) throw new Error('There must be a master.');
  const stats = await masters.client(server).info('commandstats');
  return Number(/cmdstat_evalsha:calls=(\d+)/.exec(stats)?.[1] ?? 0);
}
