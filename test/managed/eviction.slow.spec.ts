import { LockConfigurationError } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { command, lockOnce, useStrategies } from './support';

describe('a Redis that evicts keys', () => {
  let servers: RedisServer[];
  let server: RedisServer;
  const { start, warned, warnings } = useStrategies();

  beforeAll(async () => {
    servers = await Promise.all([0, 1, 2].map(() => startRedis({ args: ['--maxmemory', '8mb'] })));
    [server] = servers as [RedisServer];
  });
  beforeEach(() => server.ask('FLUSHALL'));
  afterAll(() => Promise.all(servers.map((each) => each.stop())));

  const setPolicy = (policy: string) => server.ask('CONFIG', 'SET', 'maxmemory-policy', policy);

  async function fill(): Promise<void> {
    for (let key = 0; key < 40; key += 1)
      await server.ask('SET', `cache:${key}`, 'x'.repeat(250_000), 'EX', '600');
  }

  it('stops the start with an error that names the cure', async () => {
    await setPolicy('volatile-lru');
    const starting = start(redisLock({ url: server.url }));
    await expect(starting).rejects.toBeInstanceOf(LockConfigurationError);
    await expect(starting).rejects.toThrow(/volatile-lru.*redisLock\(\{ eviction: 'accept' \}\)/);
    expect(warnings).toEqual([]);
  });

  it('is shown by the command', async () => {
    await setPolicy('volatile-lru');
    expect(await command(['inspect', 'a', '--url', server.url, '--timeout', '1m'])).toMatchObject({
      code: 1,
      said: '',
    });
  });

  it('locks when that is accepted, and warns only of new evictions', async () => {
    await setPolicy('volatile-lru');
    await fill();
    await server.ask('FLUSHALL');
    await lockOnce(await start(redisLock({ url: server.url, eviction: 'accept' })));
    expect(warnings).toEqual([]);
    await fill();
    await warned(/has evicted \d+ keys/);
  });

  it.each([
    ['on the same connection', () => Promise.resolve()],
    ['after a new connection', () => server.ask('CLIENT', 'KILL', 'TYPE', 'pubsub')],
  ])('warns of a policy that changes later, and goes on %s', async (_, then) => {
    await setPolicy('noeviction');
    const strategy = await start(redisLock({ url: server.url }));
    await setPolicy('allkeys-lru');
    await then();
    await eventually('it locks', () =>
      lockOnce(strategy).then(
        () => true,
        () => false,
      ),
    );
    await warned(/maxmemory-policy allkeys-lru/);
    await lockOnce(strategy);
  });

  it('takes a memory that is full at the start for no missing right', async () => {
    await setPolicy('noeviction');
    await server.ask('CONFIG', 'SET', 'maxmemory', '1');
    const strategy = await start(redisLock({ url: server.url }));
    await server.ask('CONFIG', 'SET', 'maxmemory', '8mb');
    await lockOnce(strategy);
  });

  it('stops the start of a quorum, unless that is accepted', async () => {
    await setPolicy('volatile-lru');
    const nodes = servers.map(({ url }) => url);
    await expect(start(quorumLock({ nodes, nodeTimeout: '20s' }))).rejects.toThrow(
      new RegExp(`${server.port}.*volatile-lru.*quorumLock\\(\\{ eviction: 'accept' \\}\\)`),
    );
    await lockOnce(await start(quorumLock({ nodes, nodeTimeout: '20s', eviction: 'accept' })));
    expect(warnings).toEqual([]);
    await fill();
    await warned(/has evicted \d+ keys/);
  });
});
