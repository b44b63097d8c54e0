import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { Redis } from 'ioredis';
import { eventually } from '../../support/eventually';
import { outcome } from '../../support/masters';
import { notRun } from '../../support/not-run';
import { printed } from '../../support/printed';
import { RedisLocks, request } from '../../support/redis-locks';
import { whileLoading } from '../../support/servers/loading-redis';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import { TcpProxy } from '../../support/tcp-proxy';

/** No lease is renewed or swept during a test. */
const ttl = 600_000;

const WITHOUT_INFO = ['--user', 'blind', 'on', '>secret', '~*', 'allchannels', '+@all', '-info'];

function block(duration: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, duration);
}

describe('redisLock in trouble', () => {
  let server: RedisServer;
  let proxy: TcpProxy;
  let admin: Redis;
  const locks = new RedisLocks(() => ({ url: `redis://127.0.0.1:${proxy.port}` }));

  beforeEach(async () => {
    server = await startRedis({ args: ['--lua-time-limit', '50', ...WITHOUT_INFO] });
    proxy = await TcpProxy.open(server);
    admin = new Redis(server.url).on('error', () => undefined);
  });
  afterEach(async () => {
    await locks.close();
    admin.disconnect();
    await proxy.close();
    await server.stop();
  });

  describe('with a second connection for messages', () => {
    const options = { protocol: 2 } as const;

    it('replaces it when it falls silent, and keeps its holders', async () => {
      const lock = await locks.connected({ options });
      const other = await locks.connected({ url: server.url });
      const kept = await lock.acquire(request({ key: 'kept', ttl }));
      const held = await other.acquire(request({ ttl }));
      proxy.silenceNewest();
      // Its sweeps are too rare to find the grant.
      const waiting = outcome(lock.acquire(request({ ttl, waitTime: 30_000 })));
      await eventually('it waits', async () => (await other.inspect?.(held.key))?.waiters.length === 1);
      await held.release();
      await sleep(5_000);
      await lock.acquire(request({ key: 'free', ttl }));
      expect(await waiting).toBe('granted');
      expect(kept.signal.aborted).toBe(false);
    });

    it('keeps it while it answers', async () => {
      const lock = await locks.connected({ options });
      await sleep(5_100);
      await lock.acquire(request({ ttl }));
      await sleep(500);
      const { opened } = proxy;
      await sleep(2_000);
      expect(proxy.opened).toBe(opened);
    });
  });

  it.each([
    ['', {}],
    [', also without INFO', { username: 'blind', password: 'secret' }],
  ])('waits on few connections while Redis loads, and logs that once%s', async (_, options) => {
    const lock = await locks.connected({ options });
    const { call } = await whileLoading(server, async () => {
      const [before, began] = [proxy.opened, performance.now()];
      const waiting = outcome(lock.acquire(request({ ttl: 2_000, waitTime: 60_000 })));
      await sleep(3_000);
      expect(proxy.opened - before).toBeLessThan(4 + (performance.now() - began) / 1_000);
      await eventually('it is logged', () => printed().includes('is loading its data'));
      return { call: waiting };
    });
    expect(await call).toBe('granted');
    expect(printed().match(/is loading its data/g)).toHaveLength(1);
  });

  it('blames neither loading nor maxclients for one broken connection', async () => {
    const lock = await locks.connected();
    proxy.makeStale('reset');
    await expect(lock.inspect?.('key')).rejects.toThrow(/\)\. Calls work again when Redis does\.$/);
    await lock.acquire(request());
    expect(printed()).not.toMatch(/loading|maxclients/);
  });

  it('names maxclients if Redis closes new connections', async () => {
    await admin.config('SET', 'maxclients', 1);
    const lock = await locks.connected({ url: server.url });
    for (const waitTime of [0, 100])
      await expect(lock.acquire(request({ waitTime }))).rejects.toThrow('maxclients');
    expect(printed()).toMatch(/maxclients|max number of clients/);
    await admin.config('SET', 'maxclients', 100);
    expect(await outcome(lock.acquire(request()))).toBe('granted');
  });

  it('names the password if Redis is in protected mode', async () => {
    // Redis 7.0 takes each address but 127.0.0.1 for that of another machine.
    const remote = { host: server.host, port: server.port, localAddress: '127.0.0.2' };
    const answer = await new Promise((resolve) =>
      connect(remote).on('data', resolve).on('error', resolve).end('PING\r\n'),
    );
    if (!/DENIED|ECONNRESET|EPIPE/.test(String(answer)))
      notRun('no loopback address counts as a remote one here');
    proxy.leadTo(remote);
    const lock = await locks.connected();
    const error = await lock.acquire(request({ waitTime: 100 })).catch(String);
    expect(error).toMatch(/a password to leave protected mode|Give Redis a password/);
  });

  it('asks for the address, and not for maxclients, if nothing listens', async () => {
    await server.kill();
    const lock = await locks.connected({ url: server.url });
    await expect(lock.acquire(request({ waitTime: 100 }))).rejects.toThrow(/ECONNREFUSED.*Check address/);
    expect(printed()).not.toContain('maxclients');
  });

  it.each([
    ['maxmemory', /OOM.*[^.]\. Free memory in Redis, or raise its maxmemory\.$/],
    ['min-replicas-to-write', /NOREPLICAS.*[^.]\. Calls work again when Redis does\.$/],
  ])('blames no address or password for %s', async (setting, message) => {
    const lock = await locks.connected();
    await admin.config('SET', setting, 1);
    await expect(lock.acquire(request({ waitTime: 1_500 }))).rejects.toThrow(message);
    await admin.config('SET', setting, 0);
    expect(await outcome(lock.acquire(request()))).toBe('granted');
  });

  it('blames no password for a server that has become a replica', async () => {
    const lock = await locks.connected();
    await admin.replicaof('127.0.0.1', server.port);
    await expect(lock.acquire(request({ waitTime: 1_500 }))).rejects.toThrow(/address of the master\.$/);
  });

  it('blames no address or password for missing replicas', async () => {
    const lock = await locks.connected({ replicas: 1 });
    await expect(lock.acquire(request())).rejects.toThrow(/0 of 1 replicas.*when Redis does\.$/);
  });

  it("waits for the end of another program's long script", async () => {
    const lock = await locks.connected();
    const other = new Redis(server.url);
    await admin.ping();
    const script = outcome(other.eval('while true do end', 0)).finally(() => other.disconnect());
    await eventually('Redis is busy', async () => (await outcome(admin.get('key'))).startsWith('BUSY'));
    const call = outcome(lock.acquire(request({ waitTime: 60_000 })));
    await eventually('the call is rejected', () => printed().includes('BUSY'));
    await admin.script('KILL');
    await script;
    expect(await call).toBe('granted');
  });

  describe('after a blocked event loop', () => {
    /** Redis hears of the calls only after the block, as if their commands had not left the process. */
    function blockAndSpeak(milliseconds: number): void {
      block(milliseconds);
      proxy.speakAgain();
    }

    it.each([
      ["in the call's turn", 100, () => undefined],
      ['in the next turn', 100, () => new Promise(setImmediate)],
      ['in the next turn of a non-waiting call', 0, () => new Promise(setImmediate)],
    ])('lets Redis answer, if the block came %s', async (_, waitTime, pause) => {
      const [lock, other] = [await locks.connected(), await locks.connected()];
      await other.acquire(request({ key: 'held', ttl }));
      proxy.slowDown(5);
      proxy.fallSilent();
      // The block outlasts half of the lease, so the grant needs a renewal.
      const calls = ['held', 'free'].map((key) =>
        outcome(lock.acquire(request({ key, waitTime, ttl: 3_000 }))),
      );
      await pause();
      blockAndSpeak(1_800);
      expect(await Promise.all(calls)).toEqual(['LOCK_BUSY', 'granted']);
    });

    it('lets Redis answer, if the block ends just before the wait does', async () => {
      const lock = await locks.connected();
      await lock.acquire(request({ key: 'warm', ttl }));
      proxy.slowDown(100);
      proxy.fallSilent();
      const call = outcome(lock.acquire(request({ waitTime: 1_020, ttl })));
      blockAndSpeak(1_000);
      expect(await call).toBe('granted');
    });

    it('keeps the connection whose command had not left yet', async () => {
      const lease = await (await locks.connected()).acquire(request({ ttl }));
      proxy.slowDown(5);
      proxy.fallSilent();
      const extended = lease.extend(2 * ttl);
      await Promise.resolve();
      blockAndSpeak(2_100);
      await expect(extended).resolves.toBeUndefined();
    });

    it('still fails if Redis is silent', async () => {
      const lock = await locks.connected();
      proxy.fallSilent();
      const call = outcome(lock.acquire(request({ waitTime: 100 })));
      block(200);
      expect(await call).toBe('LOCK_UNAVAILABLE');
      proxy.speakAgain();
    });
  });
});
