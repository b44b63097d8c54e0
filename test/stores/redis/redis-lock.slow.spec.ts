import { Socket } from 'node:net';
import { Cluster, Redis } from 'ioredis';
import { Cluster as Cluster5, Redis as Redis5 } from 'ioredis5';
import { eventually } from '../../support/eventually';
import { openChannels } from '../../support/redis-locks';
import { startRedisCluster, type RedisCluster } from '../../support/servers/redis-cluster';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import { LockBusyError, LockConfigurationError } from '../../../libs/lock/src/contracts/lock-error';
import type {
  LockRequest,
  LockStrategy,
  StrategyContext,
  StrategyLease,
} from '../../../libs/lock/src/contracts/lock-strategy';
import type { RedisClient } from '../../../libs/lock/src/stores/redis-server/redis-client';
import { redisLock, type RedisLockOptions } from '../../../libs/lock/src/stores/redis/redis-lock';

const REQUEST: LockRequest = { key: 'stock:1', waitTime: 10_000, ttl: 10_000, holdAtLeast: 0 };
const CONTEXT: StrategyContext = { strategy: 'redis', get: () => undefined as never };

describe('redisLock', () => {
  const url = 'redis://localhost:6379';

  it.each<[string, object, RegExp]>([
    ['nothing', {}, /exactly one of url, options, client and clientToken .* got none/],
    ['two sources', { url, clientToken: 'REDIS' }, /got url and clientToken/],
    ['a wrong url', { url: 'localhost:6379' }, /url must be like 'redis:/],
    ['no object', url as unknown as object, /the options must be an object/],
    ['an unknown option', { url, waitTime: 3 }, /no option "waitTime".*belong to the method/],
    ['a prefix with braces', { url, prefix: '{a}' }, /prefix must be a string without braces/],
    [
      'a takeAhead that is no switch',
      { url, takeAhead: 'some' },
      /takeAhead must be true or false.*Got "some"/,
    ],
    ['half a bypass', { url, bypass: 0.5 }, /bypass must be a whole number.*Got 0\.5/],
    ['a negative number of replicas', { url, replicas: -1 }, /replicas must be a whole number/],
    ['an unknown policy', { url, afterRestart: 'never' }, /afterRestart must be 'seen' or 'always'/],
  ])('rejects %s', (_what, options, message) => {
    expect(() => redisLock(options)).toThrow(LockConfigurationError);
    expect(() => redisLock(options)).toThrow(message);
  });

  it('keeps the password out of the error about its url', () => {
    expect(() => redisLock({ url: 'http://user:secret@localhost:6379' })).toThrow(/^(?!.*secret)/s);
    expect(() => redisLock({ url: 'http://user:secret@localhost:6379' })).toThrow(LockConfigurationError);
  });

  it('rejects something else than a client only when it is built, which replaceLocks prevents', () => {
    const factory = redisLock({ client: { get: () => 1 } as never });
    expect(() => factory(CONTEXT)).toThrow(/client must be a client of ioredis/);
  });

  it('rejects a token that provides no client', () => {
    const factory = redisLock({ clientToken: 'REDIS' });
    expect(() => factory({ strategy: 'redis', get: () => ({}) as never })).toThrow(
      /clientToken must be a client/,
    );
  });

  it('locks its resources only', () => {
    expect(redisLock({ url, resources: ['stock'] })(CONTEXT).resources).toEqual(['stock']);
  });
});

describe('the Redis that is given', () => {
  let server: RedisServer;
  let plain: Redis;
  const strategies: LockStrategy[] = [];
  const clients: { disconnect(): void }[] = [];

  beforeAll(async () => {
    server = await startRedis();
    plain = new Redis(server.url, { db: 3 });
  });

  afterAll(async () => {
    plain.disconnect();
    await server.stop();
  });

  afterEach(async () => {
    await Promise.all(strategies.splice(0).map(async (strategy) => strategy.close?.()));
    clients.splice(0).forEach((client) => client.disconnect());
    await plain.flushall();
    await plain.config('SET', 'maxmemory-policy', 'noeviction');
    await plain.config('SET', 'maxmemory', '0');
  });

  async function connected(options: RedisLockOptions, context = CONTEXT): Promise<LockStrategy> {
    const strategy = redisLock(options)(context);
    strategies.push(strategy);
    await strategy.connect?.();
    return strategy;
  }

  function client(version: 5 | 6, options: object): RedisClient {
    const made = version === 5 ? new Redis5(server.url, options) : new Redis(server.url, options);
    clients.push(made);
    return made;
  }

  describe.each([5, 6] as const)('as a client of ioredis %d', (version) => {
    it('keeps its database and its key prefix, and excludes others across versions', async () => {
      const a = await connected({ client: client(version, { db: 3, keyPrefix: 'app:' }) });
      const b = await connected({ client: client((11 - version) as 5 | 6, { db: 3, keyPrefix: 'app:' }) });
      const held = await a.acquire(REQUEST);
      expect(await plain.keys('*')).toEqual(['app:lock:{stock:1}']);
      await expect(b.acquire({ ...REQUEST, waitTime: 0 })).rejects.toBeInstanceOf(LockBusyError);
      const waiting = b.acquire(REQUEST);
      await eventually('queued', async () => (await plain.zcard('app:lock:{stock:1}:queue')) === 1);
      await held.release();
      await (await waiting).release();
    });

    it('is found by its injection token', async () => {
      const provided = client(version, { db: 3 });
      const a = await connected(
        { clientToken: 'REDIS' },
        { strategy: 'redis', get: () => provided as never },
      );
      await a.acquire(REQUEST);
      expect(await plain.keys('*')).toEqual(['lock:{stock:1}']);
    });

    it('stays in the database that the client had selected first', async () => {
      const given = client(version, { db: 0 });
      await (given as unknown as Redis).select(3);
      const a = await connected({ client: given });
      const lease = await a.acquire(REQUEST);
      expect(await plain.keys('*')).toEqual(['lock:{stock:1}']);
      await lease.release();
      await (given as unknown as Redis).select(0);
      await plain.call('CLIENT', 'KILL', 'TYPE', 'normal', 'SKIPME', 'yes');
      await (await a.acquire({ ...REQUEST, key: 'stock:2' })).release();
      expect((await plain.keys('*')).sort()).toEqual(['lock:{stock:1}', 'lock:{stock:2}']);
    });

    // The inbox is silent while no call waits. If a firewall forgets it, each hand-off takes a whole lease.
    it('lets no firewall forget a connection that is idle for minutes', async () => {
      const given = client(version, { db: 3 });
      await (given as unknown as Redis).ping();
      const keepAlive = jest.spyOn(Socket.prototype, 'setKeepAlive');
      await connected({ client: given });
      const pauses = keepAlive.mock.calls.map(([, pause]) => pause ?? 0);
      keepAlive.mockRestore();
      expect(pauses.length).toBeGreaterThan(0);
      // With 0 it is the system's: two hours.
      expect(pauses.filter((pause) => pause === 0 || pause > 60_000)).toEqual([]);
    });

    it('locks nothing when Redis refuses its database', async () => {
      const a = await connected({ client: client(version, { db: 99 }) });
      await expect(a.acquire({ ...REQUEST, waitTime: 500 })).rejects.toThrow('DB index is out of range');
    });

    it('is never closed, patched, subscribed or renamed', async () => {
      const given = client(version, { db: 3, connectionName: 'mine' }) as unknown as Redis;
      await given.ping();
      const before = { own: Object.keys(given).sort(), options: { ...given.options } };
      const id = await given.client('ID');
      const a = await connected({ client: given });
      await (await a.acquire(REQUEST)).release();
      await a.close?.();
      expect(await given.ping()).toBe('PONG');
      expect(await given.client('ID')).toBe(id);
      expect(await given.client('GETNAME')).toBe('mine');
      expect(given.mode).toBe('normal');
      expect({ own: Object.keys(given).sort(), options: { ...given.options } }).toEqual(before);
    });
  });

  it('keeps the key prefix and the database that a URL names', async () => {
    const url = `${server.url}/3?keyPrefix=app:`;
    const [a, b] = [await connected({ url }), await connected({ url })];
    const held = await a.acquire(REQUEST);
    expect(await plain.keys('*')).toEqual(['app:lock:{stock:1}']);
    expect(await openChannels(plain, 'app:lock:inbox:*')).toHaveLength(2);
    const waiting = b.acquire(REQUEST);
    await eventually('queued', async () => (await plain.zcard('app:lock:{stock:1}:queue')) === 1);
    await held.release();
    await (await waiting).release();
  });

  it('is refused when it drops keys under pressure', async () => {
    await plain.config('SET', 'maxmemory', '100mb');
    await plain.config('SET', 'maxmemory-policy', 'allkeys-lru');
    const strategy = redisLock({ url: server.url })(CONTEXT);
    strategies.push(strategy);
    await expect(strategy.connect?.()).rejects.toThrow(/maxmemory-policy allkeys-lru/);
    await expect(strategy.acquire(REQUEST)).rejects.toBeInstanceOf(LockConfigurationError);
  });

  it('keeps unknown locks closed after its start, with afterRestart: always', async () => {
    const young = await startRedis();
    const always = await connected({ url: young.url, afterRestart: 'always' });
    const seen = await connected({ url: young.url });
    await (await seen.acquire({ ...REQUEST, key: 'other' })).release();
    await expect(always.acquire({ ...REQUEST, waitTime: 0 })).rejects.toBeInstanceOf(LockBusyError);
    await (await always.acquire({ ...REQUEST, key: 'third', ttl: 300 })).release();
    await Promise.all(strategies.splice(0).map(async (strategy) => strategy.close?.()));
    await young.stop();
  });

  it('grants a lock only when enough replicas have it', async () => {
    const replica = await startRedis({
      args: ['--replicaof', server.host, String(server.port), '--repl-diskless-sync-delay', '0'],
    });
    const link = new Redis(replica.url);
    const [a, b] = [
      await connected({ url: server.url, replicas: 1 }),
      await connected({ url: server.url, replicas: 1 }),
    ];
    const held = await confirmed(a);
    expect(await link.keys('*')).toEqual(['lock:{stock:1}']);
    const waiting = confirmed(b);
    await eventually('queued', async () => (await b.inspect?.('stock:1'))?.waiters.length === 1);
    await held.release();
    await (await waiting).release();
    replica.pause();
    await expect(a.acquire(REQUEST)).rejects.toThrow(/only 0 of 1 replicas/);
    replica.resume();
    await (await confirmed(b)).release();
    link.disconnect();
    await replica.stop();
  });

  /** Tried again when it is refused: the replica is late while it is connected, or the machine stalls for half a second. */
  async function confirmed(strategy: LockStrategy): Promise<StrategyLease> {
    for (const end = performance.now() + 20_000; ;) {
      try {
        return await strategy.acquire(REQUEST);
      } catch (error) {
        if (!/only 0 of 1 replicas/.test(String(error)) || performance.now() > end) throw error;
      }
    }
  }

  describe('with bypass', () => {
    it('serves as many further calls of a process, then those of others', async () => {
      const [a, b] = [
        await connected({ url: server.url, bypass: 2 }),
        await connected({ url: server.url, bypass: 2 }),
      ];
      const held = await a.acquire(REQUEST);
      const order: string[] = [];
      const tokens: number[] = [];
      const sixCalls = (name: string, strategy: LockStrategy): Promise<void>[] =>
        Array.from({ length: 6 }, async () => {
          const lease = await strategy.acquire(REQUEST);
          order.push(name);
          tokens.push(lease.token ?? 0);
          await lease.release();
        });
      const queued = (length: number): Promise<void> =>
        eventually(`${length} queued`, async () => (await a.inspect?.('stock:1'))?.waiters.length === length);
      // Redis may read two connections in either order, so b is queued before a asks.
      const calls = sixCalls('b', b);
      await queued(1);
      calls.push(...sixCalls('a', a));
      await queued(2);
      await held.release();
      await Promise.all(calls);
      // a goes on with the two calls that its first grant still covers, then in turns of three.
      expect(order.join('')).toBe('aabbbaaabbba');
      expect(tokens).toEqual([...new Set(tokens)].sort((x, y) => x - y));
    });

    it('needs a fraction of a command a lock', async () => {
      const [a, b] = [
        await connected({ url: server.url, bypass: 64 }),
        await connected({ url: server.url, bypass: 64 }),
      ];
      await plain.config('RESETSTAT');
      await Promise.all(
        Array.from({ length: 50 }, async (_, call) => {
          for (let round = 0; round < 20; round += 1) {
            await (await (call % 2 === 0 ? a : b).acquire(REQUEST)).release();
          }
        }),
      );
      const stats = await plain.info('commandstats');
      expect(Number(/cmdstat_evalsha:calls=(\d+)/.exec(stats)?.[1])).toBeLessThan(200);
    });

    it('leaves nothing behind when its waiters give up', async () => {
      const [a, b] = [
        await connected({ url: server.url, bypass: 2 }),
        await connected({ url: server.url, bypass: 2 }),
      ];
      const held = await a.acquire(REQUEST);
      const calls = Array.from({ length: 5 }, () => b.acquire({ ...REQUEST, waitTime: 500 }));
      for (const call of calls) await expect(call).rejects.toBeInstanceOf(LockBusyError);
      await eventually(
        'the queue is empty',
        async () => (await a.inspect?.('stock:1'))?.waiters.length === 0,
      );
      await held.release();
      await (await b.acquire(REQUEST)).release();
    });
  });
});

describe.each([5, 6] as const)('a Cluster of ioredis %d', (version) => {
  let servers: RedisCluster;
  let client: Cluster | Cluster5;

  beforeAll(async () => {
    servers = await startRedisCluster();
    const options = { redisOptions: { keyPrefix: 'app:' } };
    const nodes = [...servers.nodes];
    client = version === 5 ? new Cluster5(nodes, options) : new Cluster(nodes, options);
  });

  afterAll(async () => {
    client.disconnect();
    await servers.stop();
  });

  it('excludes, waits in order, and follows a slot that moves', async () => {
    const [a, b] = [await connected(), await connected()];
    const held = await a.acquire({ ...REQUEST, ttl: 2_000 });
    const waiting = b.acquire({ ...REQUEST, ttl: 2_000 });
    await eventually('queued', async () => (await a.inspect?.('stock:1'))?.waiters.length === 1);
    const slot = await slotOf('app:lock:{stock:1}');
    const source = await servers.serverOf(slot);
    const target = servers.servers.find((server) => server !== source);
    if (target === undefined) throw new Error('There must be another server.');
    await servers.moveSlot(slot, target);
    await held.release();
    const lease = await waiting;
    expect(await a.inspect?.('stock:1')).toMatchObject({ held: true });
    await lease.release();
    for (const strategy of [a, b]) await strategy.close?.();
  });

  it('locks where an ACL forbids INFO', async () => {
    const user = { username: 'limited', password: 'secret', enableReadyCheck: false };
    const rights = `on >${user.password} ~* &* +@all -info`.split(' ');
    for (const server of servers.servers) await server.ask('ACL', 'SETUSER', user.username, ...rights);
    const limited = new (version === 5 ? Cluster5 : Cluster)([...servers.nodes], { redisOptions: user });
    const strategy = redisLock({ client: limited, replicas: 0 })(CONTEXT);
    await strategy.connect?.();
    await (await strategy.acquire(REQUEST)).release();
    await strategy.close?.();
    limited.disconnect();
  });

  it('keeps the connection that other locks use while a slot is moving', async () => {
    const [a, b, c] = [await connected(), await connected(), await connected()];
    const slot = await slotOf('app:lock:{stock:1}');
    const source = await servers.serverOf(slot);
    const other = await keyOutside(source);
    const target = await servers.serverOf(await slotOf(`app:lock:{${other}}`));
    const held = [await b.acquire({ ...REQUEST, key: other }), await b.acquire(REQUEST)];
    // Redis serves a moving slot only where both keys of the lock exist, so there is a waiter already.
    const waiting = [a.acquire({ ...REQUEST, key: other }), c.acquire(REQUEST)];
    for (const key of [other, 'stock:1'])
      await eventually('queued', async () => (await a.inspect?.(key))?.waiters.length === 1);
    const connections = async (): Promise<string[]> => {
      const clients = await target.ask('CLIENT', 'LIST');
      const ours = clients.split('\n').filter((client) => client.includes('name=nestjs-distributed-lock'));
      return ours.map((client) => /id=\d+/.exec(client)?.[0] ?? '').sort();
    };
    const before = await connections();
    await servers.moveSlot(slot, target, undefined, async () => {
      waiting.push(a.acquire(REQUEST));
      await new Promise((resolve) => setTimeout(resolve, 500));
      expect(await connections()).toEqual(before);
    });
    for (const lease of held) await lease.release();
    await Promise.all(waiting.map(async (call) => (await call).release()));
    for (const strategy of [a, b, c]) await strategy.close?.();
  });

  async function connected(): Promise<LockStrategy> {
    const strategy = redisLock({ client, replicas: 0 })(CONTEXT);
    await strategy.connect?.();
    return strategy;
  }

  /** A key whose lock another server has. */
  async function keyOutside(server: RedisServer): Promise<string> {
    for (let number = 2; ; number += 1) {
      const key = `stock:${number}`;
      if ((await servers.serverOf(await slotOf(`app:lock:{${key}}`))) !== server) return key;
    }
  }

  async function slotOf(key: string): Promise<number> {
    const node = new Redis(servers.servers[0]?.url ?? '');
    const slot = Number(await node.call('CLUSTER', 'KEYSLOT', key));
    node.disconnect();
    return slot;
  }
});
