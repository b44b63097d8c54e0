import { eventually } from '../../support/eventually';
import { blockFor, Masters, outcome, lockRequest } from '../../support/masters';
import { StatementProxy } from '../../support/statement-proxy';
import { whileLoading } from '../../support/servers/loading-redis';
import type { LockStrategy } from '../../../libs/lock/src/contracts/lock-strategy';

/** No lock expires during a test. */
const ttl = 600_000;

describe('quorumLock with troubled masters', () => {
  let masters: Masters;

  beforeEach(async () => (masters = await Masters.start(3)));
  afterEach(() => masters.stop());

  const configure = (name: string, value: number): Promise<unknown> =>
    Promise.all(masters.servers.map((server) => masters.client(server).config('SET', name, value)));
  const untilFailure = (lock: LockStrategy, text: RegExp): Promise<void> =>
    eventually(`a call fails with ${text}`, () =>
      lock.acquire(lockRequest()).then(
        () => false,
        ({ message }: Error) => text.test(message),
      ),
    );

  describe('whose connections break', () => {
    let proxies: StatementProxy[];
    let lock: LockStrategy;

    beforeEach(async () => {
      proxies = await Promise.all(masters.urls.map((url) => StatementProxy.open(url)));
      lock = await masters.lock({ nodes: proxies.map(({ url }) => url), nodeTimeout: 20_000 });
      // So that the masters know the scripts.
      const lease = await lock.acquire(lockRequest({ ttl, waitTime: 20_000 }));
      await eventually('all have it', async () => !(await masters.values(lease.key)).includes(null));
      await lease.release();
      await masters.untilFree(lease.key);
    });
    afterEach(async () => {
      await masters.closeLocks();
      await Promise.all(proxies.map((proxy) => proxy.close()));
    });

    it.each([0, 1_500])('repeats a lost release, with a holdAtLeast of %d', async (holdAtLeast) => {
      const askedAt = performance.now();
      const lease = await lock.acquire(lockRequest({ ttl, holdAtLeast }));
      await eventually('all have it', async () => !(await masters.values(lease.key)).includes(null));
      for (const proxy of proxies) proxy.cause('delay', /evalsha/i);
      await expect(lease.release()).rejects.toThrow('The release is not confirmed');
      expect(await outcome(lock.acquire(lockRequest({ key: lease.key, ttl, waitTime: 20_000 })))).toBe(
        'granted',
      );
      expect(performance.now() - askedAt).toBeGreaterThan(holdAtLeast);
    });

    it('undoes a take whose answers were lost, once the masters are back', async () => {
      const request = lockRequest({ ttl });
      await configure('maxclients', 1);
      for (const proxy of proxies) proxy.cause('lose the reply', /evalsha/i);
      expect(await outcome(lock.acquire(request))).toBe('LOCK_UNAVAILABLE');
      expect(await masters.values(request.key)).not.toContain(null);
      await configure('maxclients', 100);
      expect(await outcome(lock.acquire({ ...request, waitTime: 20_000 }))).toBe('granted');
    });
  });

  it('blames no master for a blocked event loop', async () => {
    const lock = await masters.lock({ nodeTimeout: 1_500 });
    await masters.occupy('held', ['other', 'other', 'other']);
    masters.servers.forEach((server) => server.pause());
    const calls = ['held', 'free'].map((key) => outcome(lock.acquire(lockRequest({ key, ttl }))));
    await blockFor(0);
    setImmediate(() => masters.servers.forEach((server) => server.resume()));
    await blockFor(1_700);
    expect(await Promise.all(calls)).toEqual(['LOCK_BUSY', 'granted']);
  });

  it('repeats no release for a take that stopped masters never got', async () => {
    const [running, ...stopped] = masters.servers;
    if (running === undefined) throw new Error('There must be masters.');
    await Promise.all(stopped.map((server) => server.kill()));
    const lock = await masters.lock({ nodeTimeout: 20_000 });
    await masters.client(running).config('RESETSTAT');
    expect(await outcome(lock.acquire(lockRequest({ ttl })))).toBe('LOCK_UNAVAILABLE');
    await masters.closeLocks();
    // Only the take and its undoing.
    const stats = await masters.client(running).info('commandstats');
    expect(Number(/evalsha:calls=(\d+)/.exec(stats)?.[1] ?? 0)).toBeLessThanOrEqual(2);
  });

  it('advises on masters that are out of memory', async () => {
    const lock = await masters.lock({ nodeTimeout: 20_000 });
    await configure('maxmemory', 1);
    await expect(lock.acquire(lockRequest({ waitTime: 300 }))).rejects.toThrow(/OOM.*raise its maxmemory\.$/);
  });

  it('names maxclients if the masters close new connections', async () => {
    await configure('maxclients', 1);
    await expect(untilFailure(await masters.lock(), /maxclients/)).resolves.toBeUndefined();
  });

  it('names the loading of a master, and guesses nothing about a stopped one', async () => {
    const lock = await masters.lock();
    const [loading, stopped] = masters.servers;
    if (loading === undefined) throw new Error('There must be masters.');
    await stopped?.kill();
    const both = /^(?=.*loading its data)(?=.*ECONNREFUSED [\d.:]+\))/;
    await expect(whileLoading(loading, () => untilFailure(lock, both))).resolves.toBeUndefined();
  });
});
