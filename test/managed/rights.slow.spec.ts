import { Cluster, Redis } from 'ioredis';
import { Cluster as Cluster5, Redis as Redis5 } from 'ioredis5';
import { LockConfigurationError, LockUnavailableError } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { request } from '../support/redis-locks';
import { startRedisCluster, type RedisCluster } from '../support/servers/redis-cluster';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { command, handOff, lockOnce, useStrategies } from './support';

const { start, warned, warnings } = useStrategies();
const LOGIN = { username: 'app', password: 'first' };

async function allow(servers: readonly RedisServer[], rights: string): Promise<void> {
  const rules = `reset on >first ~* &* +@all ${rights}`.trim().split(' ');
  for (const server of servers) await server.ask('ACL', 'SETUSER', 'app', ...rules);
}

async function renewPassword(servers: readonly RedisServer[]): Promise<void> {
  for (const server of servers) {
    await server.ask('ACL', 'SETUSER', 'app', 'resetpass', '>second');
    await server.ask('CLIENT', 'KILL', 'USER', 'app');
  }
}

const succeeds = (work: () => Promise<unknown>): Promise<void> =>
  eventually(
    'it works',
    () =>
      work().then(
        () => true,
        () => false,
      ),
    60_000,
  );

describe('independent servers', () => {
  let servers: RedisServer[];
  let server: RedisServer;

  beforeAll(async () => {
    servers = await Promise.all([0, 1, 2].map(() => startRedis()));
    [server] = servers as [RedisServer];
  });
  afterAll(() => Promise.all(servers.map((each) => each.stop())));

  describe.each([
    [6, Redis],
    [5, Redis5 as unknown as typeof Redis],
  ])('redisLock with ioredis %d', (_, Client) => {
    const lock = (more = {}, { url } = server, login: object = LOGIN) =>
      redisLock({ client: new Client(url, { ...login, lazyConnect: true }), ...more });

    it.each('time eval evalsha get set pexpire zadd zpopmin zrange zrem spublish ssubscribe'.split(' '))(
      'names a forbidden %s at the start',
      async (name) => {
        await allow([server], `-${name}`);
        const starting = start(lock());
        await expect(starting).rejects.toBeInstanceOf(LockConfigurationError);
        await expect(starting).rejects.toThrow(`refuses ${name.toUpperCase()}, which`);
      },
    );

    it('names all that is missing at once', async () => {
      await allow([server], '-time -wait resetchannels');
      await expect(start(lock({ replicas: 1 }))).rejects.toThrow(/TIME, WAIT .*the channels lock:inbox:\*/);
    });

    it('names renamed commands', async () => {
      const renamed = await startRedis({
        args: ['--rename-command', 'ZPOPMIN', '', '--rename-command', 'TIME', 'T'],
      });
      await expect(start(lock({}, renamed, {}))).rejects.toThrow('refuses TIME, ZPOPMIN, which');
      await renamed.stop();
    });

    it('starts without the commands that it can do without, and writes nothing', async () => {
      await server.ask('FLUSHALL');
      await allow([server], '-wait -info -client -command -publish -subscribe -pubsub');
      const [a, b] = [await start(lock()), await start(lock())];
      expect([await server.ask('DBSIZE'), warnings]).toEqual(['0', []]);
      await handOff(a, b);
    });

    it.each([
      ['resetkeys ~lock:{stock:*', /refuses the keys lock:\*/],
      ['-zscore', /refuses ZSCORE/],
    ])('starts with a warning where %s lets locks work', async (rights, warning) => {
      await allow([server], rights);
      await handOff(await start(lock()), await start(lock()));
      await warned(warning);
    });

    it('blames no address for a right that is taken away later', async () => {
      await allow([server], '');
      const strategy = await start(lock());
      await allow([server], '-time');
      const failure = () => strategy.acquire(request({ waitTime: 0 })).catch((error: unknown) => error);
      await eventually('it names the ACL', async () => /ACL LOG/.test(String(await failure())));
      await server.ask('CLIENT', 'KILL', 'USER', 'app');
      await warned(/refuses TIME/);
      expect(await failure()).toBeInstanceOf(LockUnavailableError);
      expect(String(await failure())).toMatch(/refuses TIME(?!.*Check address)/);
    });
  });

  it("warns once that afterRestart: 'always' does nothing without INFO", async () => {
    const lock = () => redisLock({ url: server.url, options: LOGIN, afterRestart: 'always' });
    const ofRestarts = () => warnings.filter((line) => line.includes('afterRestart'));
    await allow([server], '');
    await (await start(lock())).close?.();
    expect(ofRestarts()).toEqual([]);
    await allow([server], '-info');
    const strategy = await start(lock());
    await server.ask('CLIENT', 'KILL', 'USER', 'app');
    await succeeds(() => lockOnce(strategy));
    expect(ofRestarts()).toEqual([expect.stringMatching(/'always' has no effect.*INFO/)]);
  });

  it('lets a user who may only read inspect a lock with the command', async () => {
    await allow([server], '-@write');
    const url = server.url.replace('//', '//app:first@');
    expect(await command(['inspect', 'free', '--url', url, '--timeout', '1m'])).toMatchObject({
      code: 1,
      said: '',
    });
  });

  it('reads a renewed password from the options beside a URL', async () => {
    await allow([server], '');
    const options = { password: 'first' };
    const strategy = await start(redisLock({ url: server.url.replace('//', '//app@'), options }));
    options.password = 'second';
    await renewPassword([server]);
    await succeeds(() => lockOnce(strategy));
  });

  describe('quorumLock', () => {
    const lock = () =>
      quorumLock({ nodes: servers.map(({ url }) => url), options: LOGIN, nodeTimeout: '20s' });

    it('names a command that most nodes forbid, and warns of one node', async () => {
      await allow(servers, '');
      await allow([server], '-del');
      await start(lock());
      await warned(/refuses DEL/);
      await allow(servers.slice(1, 2), '-del');
      await expect(start(lock())).rejects.toThrow(/quorumLock: .* refuses DEL/);
    });

    it('extends a lease where PTTL is forbidden', async () => {
      await allow(servers, '-pttl');
      const lease = await (await start(lock())).acquire(request({ key: 'no-pttl' }));
      await lease.extend(600_000);
      await succeeds(async () =>
        expect(Number(await server.ask('PTTL', 'quorum-lock:no-pttl'))).toBeGreaterThan(480_000),
      );
    });

    it.each(['clients', 'options'])('reads a renewed password from its %s', async (kind) => {
      await allow(servers, '');
      const options = servers.map(({ host, port }) => ({ host, port, ...LOGIN, lazyConnect: true }));
      const clients = options.map((each) => new Redis(each));
      const strategy = await start(quorumLock({ nodes: kind === 'clients' ? clients : options }));
      for (const each of kind === 'clients' ? clients.map((client) => client.options) : options) {
        each.password = 'second';
      }
      await renewPassword(servers);
      await succeeds(() => lockOnce(strategy, `renewed:${kind}`));
    });
  });
});

describe('a Cluster', () => {
  let cluster: RedisCluster;

  beforeAll(async () => (cluster = await startRedisCluster()));
  afterAll(() => cluster.stop());

  describe.each([
    [6, Cluster],
    [5, Cluster5 as unknown as typeof Cluster],
  ])('with ioredis %d', (_, Client) => {
    const client = () => new Client([...cluster.nodes], { lazyConnect: true, redisOptions: { ...LOGIN } });

    it.each([
      ['-spublish', 'SPUBLISH'],
      ['-ssubscribe', 'SSUBSCRIBE'],
      ['-zadd', 'ZADD'],
    ])('names what %s takes from one of its nodes', async (rights, missing) => {
      await allow(cluster.servers, '');
      await allow(cluster.servers.slice(2), rights);
      await expect(start(redisLock({ client: client(), replicas: 0 }))).rejects.toThrow(
        `refuses ${missing}, which`,
      );
    });

    it('names a forbidden CLUSTER SLOTS', async () => {
      await allow(cluster.servers, '-cluster');
      await expect(start(redisLock({ client: client(), replicas: 0 }))).rejects.toThrow(
        'refuses CLUSTER SLOTS',
      );
    });

    it('refuses a node that evicts keys', async () => {
      await allow(cluster.servers, '');
      const set = (memory: string) =>
        cluster.servers[1]?.ask('CONFIG', 'SET', 'maxmemory', memory, 'maxmemory-policy', 'volatile-lru');
      await set('100mb');
      await expect(start(redisLock({ client: client(), replicas: 0 }))).rejects.toThrow(/volatile-lru/);
      await set('0');
    });

    it.each(['its options', 'its nodes'])('reads a renewed password from %s', async (place) => {
      await allow(cluster.servers, '');
      const given = client().on('error', () => undefined);
      await given.connect();
      const strategy = await start(redisLock({ client: given, replicas: 0 }));
      const places =
        place === 'its nodes' ? given.nodes().map(({ options }) => options) : [given.options.redisOptions];
      for (const options of places) Object.assign(options ?? {}, { password: 'second' });
      // An application that renews its password logs its own connections in again, so they stay.
      for (const server of cluster.servers) {
        await server.ask('ACL', 'SETUSER', 'app', 'resetpass', '>second');
        for (const [, id = ''] of (await server.ask('CLIENT', 'LIST')).matchAll(
          /^id=(\d+) .*name=nestjs-distributed-lock/gm,
        )) {
          await server.ask('CLIENT', 'KILL', 'ID', id);
        }
      }
      try {
        for (const key of ['0', '1', '2', '3']) await succeeds(() => lockOnce(strategy, key));
      } finally {
        given.disconnect();
      }
    });
  });
});
