import type { LockStrategy } from 'nestjs-distributed-lock';
import { Masters, outcome, lockRequest } from '../support/masters';
import { TcpProxy } from '../support/tcp-proxy';
import { lockOnce, useStrategies } from './support';

useStrategies();

describe('a non-waiting call of quorumLock', () => {
  let masters: Masters;
  let proxies: TcpProxy[];
  let lock: LockStrategy;

  beforeAll(async () => (masters = await Masters.start(3)));

  beforeEach(async () => {
    proxies = await Promise.all(masters.servers.map((server) => TcpProxy.open(server)));
    const nodes = proxies.map(({ port }) => `redis://127.0.0.1:${port}`);
    lock = await masters.lock({ nodes, nodeTimeout: 60_000 });
    await lockOnce(lock);
  });

  afterEach(async () => {
    await masters.closeLocks();
    await Promise.all(proxies.map((proxy) => proxy.close()));
  });

  afterAll(() => masters.stop());

  it.each(['closed', 'reset', 'reset after delivery'] as const)(
    'gets its lock when all connections are %s',
    async (way) => {
      const request = lockRequest({ ttl: 600_000 });
      for (const proxy of proxies) proxy.makeStale(way);
      await lock.acquire(request);
      expect(await outcome((await masters.lock()).acquire(request))).toBe('LOCK_BUSY');
    },
  );

  it('is busy on the new connections when another process holds the lock', async () => {
    await masters.occupy('held', ['other', 'other', 'other']);
    for (const proxy of proxies) proxy.makeStale('reset');
    expect(await outcome(lock.acquire(lockRequest({ key: 'held' })))).toBe('LOCK_BUSY');
  });

  it('leaves nodes that have become replicas', async () => {
    const next = await Masters.start(2);
    for (const [index, server] of next.servers.entries()) {
      proxies[index].leadTo(server);
      await masters.servers[index].ask('REPLICAOF', server.host, String(server.port));
    }
    const result = await outcome(lock.acquire(lockRequest({ ttl: 600_000 })));
    await masters.closeLocks();
    await next.stop();
    expect(result).toBe('granted');
  });
});
