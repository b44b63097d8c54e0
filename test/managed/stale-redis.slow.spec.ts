import { Cluster, Redis } from 'ioredis';
import type { LockStrategy } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { outcome, lockRequest } from '../support/masters';
import { startRedisCluster } from '../support/servers/redis-cluster';
import { type RedisServer, startRedis } from '../support/servers/redis-server';
import { TcpProxy } from '../support/tcp-proxy';
import { STALE_WAYS } from '../support/tcp-relay';
import { useStrategies } from './support';

const { start } = useStrategies();
const proxies: TcpProxy[] = [];
const urlOf = ({ port }: TcpProxy): string => `redis://127.0.0.1:${port}`;
const startServer = () => startRedis({ args: ['--repl-diskless-sync-delay', '0'] });

afterEach(() => Promise.all(proxies.splice(0).map((proxy) => proxy.close())));

async function proxyTo(server: RedisServer): Promise<TcpProxy> {
  const proxy = await TcpProxy.open(server);
  proxies.push(proxy);
  return proxy;
}

/** The old primary stays up, as a replica with its connections. */
async function failOver(old: RedisServer): Promise<RedisServer> {
  const next = await startServer();
  await next.ask('REPLICAOF', old.host, String(old.port));
  await eventually('it has the data', async () => (await next.ask('INFO')).includes('master_link_status:up'));
  await next.ask('REPLICAOF', 'NO', 'ONE');
  await old.ask('REPLICAOF', next.host, String(next.port));
  return next;
}

describe('a non-waiting call of redisLock', () => {
  let server: RedisServer;
  let proxy: TcpProxy;
  let lock: LockStrategy;
  let other: LockStrategy;

  beforeAll(async () => (server = await startServer()));

  beforeEach(async () => {
    proxy = await proxyTo(server);
    [lock, other] = [
      await start(redisLock({ url: urlOf(proxy) })),
      await start(redisLock({ url: server.url })),
    ];
  });

  afterEach(() => server.ask('REPLICAOF', 'NO', 'ONE'));

  afterAll(() => server.stop());

  // The call comes before the process reads that the connection is closed, as after a pause.
  it.each(STALE_WAYS)('gets one grant with a higher token when its connection is %s', async (way) => {
    const requests = [
      lockRequest(),
      lockRequest({ holdAtLeast: 60_000 }),
      lockRequest({ limit: 2 }),
      lockRequest({ limit: 20 }),
    ];
    const before = await other.acquire(requests[0]);
    await before.release();
    proxy.makeStale(way);
    const leases = await Promise.all(requests.map((request) => lock.acquire(request)));

    expect(leases[0].token).toBeGreaterThan(before.token ?? Infinity);
    for (const [index, { key }] of requests.entries()) {
      await leases[index].extend?.(60_000);
      expect((await other.inspect?.(key))?.holders).toMatchObject([{ token: leases[index].token }]);
      await leases[index].release();
    }
    const later = await Promise.all(requests.map(({ key }) => outcome(other.acquire(lockRequest({ key })))));
    expect(later).toEqual(['granted', 'LOCK_BUSY', 'granted', 'granted']);
  });

  it('is busy on the new connection when another process holds the lock', async () => {
    const request = lockRequest({ ttl: 60_000 });
    await other.acquire(request);
    proxy.makeStale('reset');
    expect(await outcome(lock.acquire(request))).toBe('LOCK_BUSY');
  });

  it('fails at the first refused connection when Redis is down', async () => {
    proxy.makeStale('reset');
    const call = lock.acquire(lockRequest());
    await proxies.pop()?.close();
    await expect(call).rejects.toMatchObject({ cause: { cause: { code: 'ECONNREFUSED' } } });
  });

  it('keeps its connection when Redis is only slow', async () => {
    const clients = async () => (await server.ask('CLIENT', 'LIST')).match(/^id=\d+(?=.*name=nestjs)/gm);
    const [before, { opened }] = [await clients(), proxy];
    server.pause();
    const call = lock.acquire(lockRequest({ waitTime: 20_000 }));
    await eventually('it tries another connection', () => proxy.opened > opened).finally(() =>
      server.resume(),
    );
    await (await call).release();
    await eventually('that one is closed', async () => String(await clients()) === String(before));
  });

  it('follows a fail-over, also with a client of the application', async () => {
    const client = new Redis(urlOf(proxy), { lazyConnect: true });
    const locks = [lock, await start(redisLock({ client }))];
    const next = await failOver(server);
    proxy.leadTo(next);
    for (const each of locks)
      expect(await outcome(each.acquire(lockRequest({ ttl: 60_000 })))).toBe('granted');
    await next.stop();
  });

  it('fails while the address leads to a replica, and not after it has moved', async () => {
    const next = await failOver(server);
    await expect(lock.acquire(lockRequest())).rejects.toThrow('is a replica');
    proxy.leadTo(next);
    expect(await outcome(lock.acquire(lockRequest()))).toBe('granted');
    await next.stop();
  });

  it('is not needed for an idle process to leave a replica', async () => {
    // A server that can evict is asked every three seconds instead of every minute.
    await server.ask('CONFIG', 'SET', 'maxmemory', '1gb', 'maxmemory-policy', 'allkeys-lru');
    await lock.close?.();
    await start(redisLock({ url: urlOf(proxy), eviction: 'accept' }));
    const next = await failOver(server);
    proxy.leadTo(next);
    await eventually('it has moved', async () =>
      (await next.ask('CLIENT', 'LIST')).includes('name=nestjs-distributed-lock'),
    );
    await server.ask('CONFIG', 'SET', 'maxmemory', '0');
    await next.stop();
  });
});

it('finds the new master of a Cluster when the old one died unnoticed', async () => {
  const cluster = await startRedisCluster(1);
  await cluster.servers[0].ask('CONFIG', 'SET', 'repl-diskless-sync-delay', '0');
  const servers = [cluster.servers[0], await cluster.addReplica(0)];
  // A master names only replicas that have copied a write.
  await servers[0].ask('SET', 'written', '1');
  await eventually('it names its replica', async () =>
    (await servers[0].ask('CLUSTER', 'SLOTS')).includes(`,${servers[1].port},`),
  );
  const [old, next] = [await proxyTo(servers[0]), await proxyTo(servers[1])];
  const natMap = Object.fromEntries(
    [old, next].map(({ port }, index) => [`127.0.0.1:${servers[index].port}`, { host: '127.0.0.1', port }]),
  );
  // A replica among the seeds makes the start read the slots again. That answer could name the old master, and arrive during the call.
  const seeds = [{ host: '127.0.0.1', port: old.port }];
  const lock = await start(
    redisLock({ client: new Cluster(seeds, { natMap, lazyConnect: true }), replicas: 0 }),
  );
  old.makeStale('reset');
  await servers[0].kill();
  await servers[1].ask('CLUSTER', 'FAILOVER', 'TAKEOVER');
  await eventually('it is master', async () => /role:master/.test(await servers[1].ask('INFO')));
  await eventually('it serves', async () => /cluster_state:ok/.test(await servers[1].ask('CLUSTER', 'INFO')));
  expect(await outcome(lock.acquire(lockRequest()))).toBe('granted');
  await lock.close?.();
  await cluster.stop();
});
