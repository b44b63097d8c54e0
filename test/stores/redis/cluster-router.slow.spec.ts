import { Cluster, Command, type ClusterNode, type ClusterOptions } from 'ioredis';
import { LockUnavailableError, type LockRequest, type LockStrategy } from 'nestjs-distributed-lock';
import { eventually } from '../../support/eventually';
import { printed } from '../../support/printed';
import { startRedisCluster, type RedisCluster } from '../../support/servers/redis-cluster';
import { redisLock } from '../../../libs/lock/src/stores/redis/redis-lock';

const SLOT = new Command('get', ['lock:{stock:1}']).getSlot() ?? 0;

describe('a Cluster that is not whole', () => {
  let servers: RedisCluster;
  let client: Cluster;
  let strategy: LockStrategy;

  beforeEach(async () => {
    servers = await startRedisCluster();
    client = new Cluster([...servers.nodes], { lazyConnect: true });
    strategy = redisLock({ client, replicas: 0 })({ strategy: 'redis', get: () => undefined as never });
  });

  afterEach(async () => {
    await strategy.close?.();
    client.disconnect();
    await servers.stop();
  });

  const request = (key: string, waitTime: number): LockRequest => ({
    key,
    waitTime,
    ttl: 3_000,
    holdAtLeast: 0,
  });

  it('keeps no application from starting, is unavailable meanwhile, and locks when it is whole', async () => {
    const [first, second] = servers.servers;
    first?.pause();
    await eventually('the others call the cluster down', async () => {
      return (await second?.ask('CLUSTER', 'INFO'))?.includes('cluster_state:fail') ?? false;
    });
    await strategy.connect?.();
    await expect(strategy.acquire(request('stock:1', 300))).rejects.toBeInstanceOf(LockUnavailableError);
    first?.resume();
    await (await strategy.acquire(request('stock:1', 20_000))).release();
  });

  it('locks on the other masters while one does not answer, where they serve without it', async () => {
    const [first] = servers.servers;
    for (const server of servers.servers)
      await server.ask('CONFIG', 'SET', 'cluster-require-full-coverage', 'no');
    first?.pause();
    await strategy.connect?.();
    const names = Array.from({ length: 12 }, (_, number) => `stock:${number}`);
    const tries = await Promise.all(
      names.map(async (name) => {
        const lease = await strategy.acquire(request(name, 2_000)).catch((error: unknown) => error);
        if (lease instanceof Error) return lease;
        await (lease as { release(): Promise<void> }).release();
        return undefined;
      }),
    );
    first?.resume();
    const failures = tries.filter((failure) => failure !== undefined);
    expect(failures.every((failure) => failure instanceof LockUnavailableError)).toBe(true);
    expect(failures.length).toBeLessThan(names.length);
  });

  it('answers a release whose lock has moved to a node that is down', async () => {
    const held = await strategy.acquire({ ...request('stock:1', 20_000), ttl: 120_000 });
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    await servers.moveSlot(SLOT, target);
    await target.kill();
    await expect(held.release()).rejects.toBeInstanceOf(LockUnavailableError);
  });

  it('answers a release whose lock has moved to a node that was never reached', async () => {
    const replica = await servers.addReplica(SLOT);
    const natMap = { [`${replica.host}:${replica.port}`]: { host: replica.host, port: 1 } };
    const here = new Cluster([...servers.nodes], { lazyConnect: true, natMap });
    strategy = redisLock({ client: here, replicas: 0 })({ strategy: 'redis', get: () => undefined as never });
    const held = await strategy.acquire({ ...request('stock:1', 20_000), ttl: 120_000 });
    await replica.ask('CLUSTER', 'FAILOVER');
    await eventually('the replica is the master', async () =>
      (await replica.ask('INFO', 'replication')).includes('role:master'),
    );
    await expect(held.release()).rejects.toBeInstanceOf(LockUnavailableError);
  });
});

describe('a Cluster with a replica', () => {
  let servers: RedisCluster;
  let replica: Awaited<ReturnType<RedisCluster['addReplica']>>;
  let strategy: LockStrategy;

  beforeAll(async () => {
    servers = await startRedisCluster();
    replica = await servers.addReplica(SLOT);
  });
  afterAll(() => servers.stop());
  afterEach(() => strategy.close?.());

  async function connect(seeds: readonly ClusterNode[], options?: ClusterOptions): Promise<void> {
    const client = new Cluster([...seeds], { ...options, lazyConnect: true });
    strategy = redisLock({ client, replicas: 0 })({ strategy: 'redis', get: () => undefined as never });
    await strategy.connect?.();
  }

  it('causes no warning if the replica is among the seeds', async () => {
    await connect([{ host: replica.host, port: replica.port }, ...servers.nodes]);
    await (
      await strategy.acquire({ key: 'stock:1', waitTime: 20_000, ttl: 20_000, holdAtLeast: 0 })
    ).release();
    expect(printed()).toBe('');
  });

  it('causes a warning if the address of a master leads to the replica', async () => {
    const { host, port } = replica;
    const master = await servers.serverOf(SLOT);
    const natMap = {
      [`${master.host}:${master.port}`]: { host, port },
      [`${host}:${port}`]: { host, port: master.port },
    };
    await connect([{ host, port }], { natMap });
    await eventually('it warns', () => printed().includes(`Redis (${host}:${port}) can't be reached`));
  });
});
