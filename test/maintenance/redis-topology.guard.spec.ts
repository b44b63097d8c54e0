import { setTimeout as sleep } from 'node:timers/promises';
import { Cluster, Command, Redis, type ClusterOptions } from 'ioredis';
import { freePort } from '../../demo/databases/free-port';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { RedisLocks, request } from '../support/redis-locks';
import { startRedisCluster } from '../support/servers/redis-cluster';
import { startSentinels } from '../support/servers/redis-sentinel';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { TcpProxy } from '../support/tcp-proxy';

const STATE = 'lock:{stock:1}';
const SLOT = new Command('get', [STATE]).getSlot() ?? 0;

/** No lease is renewed or swept during a test. */
const LONG_WAIT = request({ ttl: 600_000, waitTime: 90_000 });

const locks = new RedisLocks(() => ({ replicas: 0 }));
const cleanUps: (() => Promise<unknown>)[] = [];

afterEach(async () => {
  await locks.close();
  for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
});

function forThisTest<T extends { stop(): Promise<void> }>(servers: T): T {
  cleanUps.push(() => servers.stop());
  return servers;
}

async function proxyOf(server: RedisServer): Promise<TcpProxy> {
  const proxy = await TcpProxy.open(server);
  cleanUps.push(() => proxy.close());
  return proxy;
}

const addressOf = ({ port }: TcpProxy) => ({ host: '127.0.0.1', port });

const untilSays = (server: RedisServer, pattern: RegExp, ...command: [string, ...string[]]) =>
  eventually(`${command.join(' ')} says ${pattern}`, async () => pattern.test(await server.ask(...command)));

it('stores the grant of a waiter on the former master', async () => {
  const args = ['--repl-diskless-sync-delay', '0'];
  const former = forThisTest(await startRedis({ args }));
  const next = forThisTest(
    await startRedis({ args: [...args, '--replicaof', former.host, String(former.port)] }),
  );
  await untilSays(former, /state=online/, 'INFO', 'replication');
  const front = await proxyOf(former);
  const options = addressOf(front);
  const held = await (await locks.connected({ options })).acquire(LONG_WAIT);
  const waiting = (await locks.connected({ options })).acquire(LONG_WAIT);
  await untilSays(next, /^1$/, 'ZCARD', `${STATE}:queue`);

  await former.ask('FAILOVER');
  await untilSays(former, /master_link_status:up/, 'INFO', 'replication');
  front.leadTo(next);
  // The former master refuses it, and it is sent again.
  await held.release().catch(() => undefined);

  const { token } = await waiting;
  expect(await next.ask('GET', STATE)).toContain(String(token));
});

it("stores the grant of a waiter that hears late of a Cluster's failover", async () => {
  const cluster = forThisTest(await startRedisCluster());
  const former = await cluster.serverOf(SLOT);
  await former.ask('CONFIG', 'SET', 'repl-diskless-sync-delay', '0');
  const next = await cluster.addReplica(SLOT);
  let isLate = false;
  // As a node that has not heard of the failover, this names the former master for the slot.
  const natMap = (address: string) =>
    isLate && address.endsWith(`:${next.port}`) ? { host: former.host, port: former.port } : null;
  const connected = (options: ClusterOptions) =>
    locks.connected({ client: new Cluster([...cluster.nodes], { ...options, lazyConnect: true }) });
  const held = await (await connected({})).acquire(LONG_WAIT);
  const waiting = (await connected({ natMap })).acquire(LONG_WAIT);
  await untilSays(former, /^1$/, 'ZCARD', `${STATE}:queue`);

  isLate = true;
  // Redis gives a failover up after five seconds, and refuses the command on a master.
  await eventually('the replica is the master', async () => {
    await next.ask('CLUSTER', 'FAILOVER').catch(() => undefined);
    await sleep(1_000);
    return (await next.ask('ROLE')).startsWith('master');
  });
  await eventually(
    'the waiter has subscribed again, or left',
    async () =>
      printed().includes('is a replica') || (await former.ask('PUBSUB', 'SHARDCHANNELS')).includes(STATE),
  );
  await held.release().catch(() => undefined);
  isLate = false;

  const { token } = await waiting;
  expect(await next.ask('GET', STATE)).toContain(String(token));
});

it('lets a call wait that replaces the only waiter of a moving slot', async () => {
  const cluster = forThisTest(await startRedisCluster());
  const client = new Cluster([...cluster.nodes], { lazyConnect: true });
  const source = await cluster.serverOf(SLOT);
  const held = await (await locks.connected({ client })).acquire(LONG_WAIT);
  const other = await locks.connected({ client });
  const first = new AbortController();
  const second = other
    .acquire({ ...LONG_WAIT, signal: first.signal })
    .catch(() => other.acquire(LONG_WAIT))
    .then(() => 'granted', String);
  await untilSays(source, /^1$/, 'ZCARD', `${STATE}:queue`);

  await source.ask('CONFIG', 'RESETSTAT');
  await cluster.moveSlot(SLOT, cluster.servers.find((server) => server !== source) ?? source, () => {
    first.abort();
    return untilSays(source, /cmdstat_zrem:/, 'INFO', 'commandstats');
  });
  await held.release().catch(() => undefined);

  expect(await second).toBe('granted');
});

it.each(['options', 'client'])(
  'follows a failover soon after all Sentinels have restarted: %s',
  async (given) => {
    const trio = forThisTest(await startSentinels());
    // The usual pause is a minute. This one outlasts the test.
    const options = { name: trio.name, sentinels: trio.addresses, sentinelReconnectStrategy: () => 600_000 };
    const lock = await locks.connected(
      given === 'options' ? { options } : { client: new Redis({ ...options, lazyConnect: true }) },
    );
    await trio.untilHeard();

    await trio.restartSentinels();
    await trio.untilHeard();
    await trio.failOver();

    const master = await trio.master();
    await untilSays(master, /inbox/, 'PUBSUB', 'SHARDCHANNELS');
    const { token } = await lock.acquire(LONG_WAIT);
    expect(await master.ask('GET', STATE)).toContain(String(token));
  },
  240_000,
);

it('keeps its locks when all nodes of a Cluster get new addresses', async () => {
  const { servers } = forThisTest(await startRedisCluster());
  const natMap: Record<string, ReturnType<typeof addressOf>> = {};
  const giveAddress = async (server: RedisServer) => {
    const proxy = await proxyOf(server);
    natMap[`${server.host}:${server.port}`] = addressOf(proxy);
    return proxy;
  };
  const former = await Promise.all(servers.map(giveAddress));
  const seed = await proxyOf(servers[0]);
  const lock = await locks.connected({
    client: new Cluster([addressOf(seed)], { lazyConnect: true, natMap }),
  });
  const held = await lock.acquire(LONG_WAIT);

  await Promise.all(servers.map(giveAddress));
  seed.leadTo({ host: '127.0.0.1', port: await freePort() });
  const { opened } = seed;
  for (const proxy of former) {
    proxy.fallSilent();
    proxy.cut();
  }

  const canExtend = () =>
    held.extend(900_000).then(
      () => true,
      () => false,
    );
  await eventually('the seed was asked in vain', async () => !(await canExtend()) && seed.opened > opened);
  seed.leadTo(servers[0]);

  await eventually('the holder can extend', canExtend);
  await expect(lock.acquire({ ...LONG_WAIT, key: 'stock:2' })).resolves.toBeDefined();
});
