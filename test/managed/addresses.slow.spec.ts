import { Socket } from 'node:net';
import { Redis } from 'ioredis';
import { LockConfigurationError } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { lockOnce, useStrategies } from './support';

describe('addresses as people type them', () => {
  let servers: RedisServer[];
  let server: RedisServer;
  let strayPorts: unknown[];
  const { start } = useStrategies();

  beforeAll(async () => {
    servers = await Promise.all([0, 1, 2].map(() => startRedis()));
    [server] = servers as [RedisServer];
  });
  afterAll(() => Promise.all(servers.map((each) => each.stop())));

  // No test may reach a Redis on the default port of this machine.
  beforeEach(async () => {
    await server.ask('FLUSHALL');
    strayPorts = [];
    const connect = Reflect.get(Socket.prototype, 'connect') as (...args: unknown[]) => Socket;
    jest.spyOn(Socket.prototype, 'connect').mockImplementation(function (this: Socket, ...args: unknown[]) {
      const { port } = args.flat()[0] as { port?: unknown };
      if (servers.some((each) => each.port === Number(port))) return connect.apply(this, args);
      strayPorts.push(port);
      return this.destroy();
    });
  });
  afterEach(() => expect(strayPorts).toEqual([]));

  it.each<[string, (url: string) => object]>([
    ['quotes and spaces', (url) => ({ url: ` "${url}/2"\n` })],
    ['capitals and valkey://', (url) => ({ url: `${url.replace('redis', 'VALKEY')}/2` })],
    ['a query', (url) => ({ url: `${url}?db=2&family=4&tls=false` })],
    ['a URL in the options', (url) => ({ options: { url, db: 2 } })],
    [
      'an unset URL beside options',
      () => ({ url: undefined, options: { port: server.port, host: server.host, db: '2' } }),
    ],
  ])('redisLock reads %s', async (_, options) => {
    await lockOnce(await start(redisLock(options(server.url))));
    expect(await server.ask('INFO', 'keyspace')).toMatch(/^db2:keys=1/m);
  });

  it('redisLock reads numbers and lists from text', async () => {
    const strategy = await start(
      redisLock({ url: server.url, bypass: '4', replicas: '0', resources: 'stock, order' }),
    );
    expect(strategy).toMatchObject({ resources: ['stock', 'order'], traits: { order: 'process' } });
  });

  it.each<[string, (urls: string[]) => unknown]>([
    ['a list with commas', (urls) => `'${urls.join(', ')}'`],
    ['such a list in an array', (urls) => [urls.join()]],
    ['objects with a URL', (urls) => urls.map((url) => ({ url }))],
  ])('quorumLock reads %s', async (_, nodes) => {
    const given = nodes(servers.map(({ url }) => url)) as string;
    const strategy = await start(
      quorumLock({ nodes: given, nodeTimeout: '20s', retryDelay: '20', resources: 'stock' }),
    );
    await lockOnce(strategy);
    expect(strategy.resources).toEqual(['stock']);
  });

  it.each<[string, object, RegExp]>([
    ['an unset URL', { url: undefined }, /url is undefined/],
    ['an empty URL', { url: '' }, /url is empty/],
    ['an unset URL in the options', { options: { url: undefined } }, /options\.url is undefined/],
    ['a name for a database', { url: 'redis://cache.invalid/locks' }, /number of a database/],
    [
      'such a name in the options',
      { options: { host: 'cache.invalid', db: 'locks' } },
      /number of a database/,
    ],
    ['a URL as options', { options: 'redis://cache.invalid' }, /Give a URL as url/],
    ['a URL as host', { options: { host: 'redis://cache.invalid' } }, /Give a URL as url/],
    ['a port in the host', { options: { host: 'cache.invalid:6379' } }, /a port as port/],
    ['a client as options', { options: new Redis({ lazyConnect: true }) }, /Give it as client/],
    [
      'options of node-redis',
      { options: { socket: { host: 'cache.invalid' } } },
      /socket .* would dial localhost/,
    ],
    [
      'a URL under another name',
      { options: { URL: 'redis://cache.invalid' } },
      /URL .* would dial localhost/,
    ],
  ])('redisLock explains %s', (_, options, message) => {
    expect(() => redisLock(options)).toThrow(LockConfigurationError);
    expect(() => redisLock(options)).toThrow(message);
  });

  it.each<[unknown, RegExp]>([
    ['one:6379,two:6379,three:6379', /a list of URLs/],
    [['redis://one.invalid', undefined, 'redis://three.invalid'], /nodes\[1\] is undefined/],
    [['redis://one.invalid', { url: '' }, 'redis://three.invalid'], /nodes\[1\]\.url is empty/],
    ['redis://one.invalid,redis://:a#b@two.invalid,redis://three.invalid', /nodes\[1\].*# as %23/],
  ])('quorumLock explains %j', (nodes, message) => {
    expect(() => quorumLock({ nodes: nodes as string })).toThrow(message);
  });
});
