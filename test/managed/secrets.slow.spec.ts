import { once } from 'node:events';
import { createServer, type AddressInfo, type Server } from 'node:net';
import { inspect } from 'node:util';
import { ConsoleLogger, Logger, type DynamicModule } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cluster, Redis } from 'ioredis';
import { Cluster as Cluster5, Redis as Redis5 } from 'ioredis5';
import { LockModule, LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { eventually } from '../support/eventually';
import { request } from '../support/redis-locks';
import { startMariadb } from '../support/servers/mariadb-server';
import { startPostgres } from '../support/servers/postgres-server';
import { startRedisCluster, type RedisCluster } from '../support/servers/redis-cluster';
import { startSentinels } from '../support/servers/redis-sentinel';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { contextOf, openDataSource, prepareDatabase } from '../support/typeorm/lock-data-source';
import { command } from './support';

/** No escape changes this part of the password. */
const MARK = 'Sesame77';
const PASSWORD = `o@p/e#n%${MARK}`;
const LOGIN = { username: 'nobody', password: PASSWORD };

const withLogin = (url: string): string =>
  url.replace(/\/\/(.*@)?/, `//nobody:${encodeURIComponent(PASSWORD)}@`);

let output: string;
let redis: RedisServer;
/** Doesn't know the commands that log in, so it repeats them in its error. */
let echoing: RedisServer;
/** Closes every connection. */
let hangingUp: Server;

beforeAll(async () => {
  redis = await startRedis({ args: ['--requirepass', 'another'] });
  echoing = await startRedis({ args: ['--rename-command', 'HELLO', '', '--rename-command', 'AUTH', ''] });
  hangingUp = createServer((socket) => socket.destroy()).listen(0, '127.0.0.1');
  await once(hangingUp, 'listening');
});
afterAll(() => once(hangingUp.close(), 'close'));

const deadEnd = (scheme: string): string =>
  `${scheme}://127.0.0.1:${(hangingUp.address() as AddressInfo).port}`;

beforeEach(() => {
  output = '';
  const record = (...parts: unknown[]): boolean =>
    Boolean((output += inspect(parts, { depth: null, maxStringLength: null })));
  for (const stream of [process.stdout, process.stderr])
    jest.spyOn(stream, 'write').mockImplementation(record);
  for (const level of ['log', 'warn', 'error'] as const)
    jest.spyOn(console, level).mockImplementation(record);
});
afterEach(() => jest.restoreAllMocks());

/** Writes an error in each way that applications do. */
function show(error: unknown): void {
  const own = (_: string, value: unknown): unknown =>
    typeof value === 'object' && value !== null && 'stack' in value
      ? { ...value, stack: value.stack, cause: (value as Error).cause }
      : value;
  output +=
    inspect(error, { depth: null, showHidden: true, maxStringLength: null }) + JSON.stringify(error, own);
  new ConsoleLogger().error(error);
  new ConsoleLogger({ json: true }).error(error);
}

function expectNoSecret(reason: RegExp): void {
  expect(output).toMatch(reason);
  const leaks = output.split(MARK).slice(0, -1);
  expect([...new Set(leaks.map((before) => before.slice(-120)))]).toEqual([]);
}

/** Starts an application, and tries all that uses the store. */
async function tryApplication(module: () => DynamicModule): Promise<void> {
  try {
    const application = await NestFactory.createApplicationContext(module(), {
      abortOnError: false,
      logger: new ConsoleLogger(),
    });
    const locks = application.get(LockService);
    const tries = [0, 200].map((waitTime) => locks.run(`a:${waitTime}`, () => undefined, { waitTime }));
    const asks = [locks.inspect('a'), locks.forceRelease('a'), locks.list()];
    await Promise.all([...tries, ...asks].map((call) => call.catch(show)));
    await application.close();
  } catch (error) {
    show(error);
  }
}

const tryStrategy = (strategy: () => unknown): Promise<void> =>
  tryApplication(() => LockModule.forRoot({ strategy: strategy() as LockStrategyFactory }));

describe('a password in a wrong place', () => {
  const urls = ['redis://:', 'postgres://app:', 'app:', 'redis://app:1/', 'https://app:'].flatMap((start) =>
    [PASSWORD, encodeURIComponent(PASSWORD), `a b ${MARK}`].map(
      (password) => `${start}${password}@cache.invalid:1`,
    ),
  );
  const factories = { redisLock, quorumLock, sqlLock, typeormLock } as Record<
    string,
    (options: unknown) => unknown
  >;

  it.each(Object.keys(factories))('reaches no error of %s', (name) => {
    const address =
      { redisLock: { url: 'redis://cache.invalid' }, sqlLock: { url: 'mysql://db.invalid' } }[name] ?? {};
    for (const url of urls) {
      const wrong = [
        'uri',
        'options',
        'client',
        'pool',
        'type',
        'bypass',
        'eviction',
        'timeout',
        'connectTimeout',
        'nodes',
      ];
      const attempts = [
        ...[url, [url], new String(url), { url }, { options: { host: url } }, { nodes: [url, url, { url }] }],
        ...wrong.map((option) => ({ ...address, [option]: url })),
        ...wrong.map((option) => ({ ...address, [option]: { url, password: PASSWORD } })),
        { [url]: true },
      ];
      for (const options of attempts) {
        try {
          factories[name]?.(options);
        } catch (error) {
          output += inspect(error, { depth: null });
        }
      }
    }
    expectNoSecret(/LockConfigurationError/);
  });

  it('reaches no error of the module', async () => {
    for (const url of urls) {
      const strategy = redisLock({ clientToken: url });
      for (const options of [url, { url }, { strategy: url }, { strategy: { url } }, { strategy }]) {
        await tryApplication(() => LockModule.forRoot(options as never));
      }
    }
    expectNoSecret(/LockConfigurationError/);
  });

  it('reaches no output of the command', async () => {
    for (const url of urls) {
      const local = ['--url', withLogin(redis.url)];
      const attempts = [
        [url],
        [`--${url}`],
        [`--uri=${url}`],
        ['schema', url],
        ['list', '--timeout', url, ...local],
      ];
      for (const args of [
        ...attempts,
        ['list', '--cacert', url, ...local],
        ['list', '--url', url, '--url', url],
      ]) {
        output += inspect(await command(args));
      }
    }
    expectNoSecret(/code: 2/);
  });
});

describe('a refused password', () => {
  let cluster: RedisCluster;
  beforeAll(async () => (cluster = await startRedisCluster()));

  describe.each([
    [6, Redis, Cluster],
    [5, Redis5 as unknown as typeof Redis, Cluster5 as unknown as typeof Cluster],
  ])('of ioredis %d', (_, Single, Many) => {
    it.each<[string, () => string, RegExp]>([
      ['is wrong', () => redis.url, /WRONGPASS/],
      ['is repeated by the server', () => echoing.url, /unknown command/],
      ['meets a closed connection', () => deadEnd('redis'), /LockUnavailableError/],
    ])('stays secret when it %s', async (__, url, reason) => {
      const client = () => new Single(withLogin(url()), { lazyConnect: true });
      await tryStrategy(() => redisLock({ client: client(), replicas: 0 }));
      await tryStrategy(() => quorumLock({ nodes: [client(), client(), client()] }));
      expectNoSecret(reason);
    });

    it('stays secret on a Cluster', async () => {
      const client = new Many([...cluster.nodes], { lazyConnect: true, redisOptions: LOGIN });
      await tryStrategy(() => redisLock({ client, replicas: 0 }));
      expectNoSecret(/LockUnavailableError/);
    });
  });

  it('stays secret behind Sentinel', async () => {
    const trio = await startSentinels();
    const place = { sentinels: trio.addresses, name: trio.name, lazyConnect: true };
    for (const login of [LOGIN, { sentinelUsername: 'nobody', sentinelPassword: PASSWORD }]) {
      await tryStrategy(() => redisLock({ options: { ...place, ...login }, replicas: 0 }));
      await tryStrategy(() => redisLock({ client: new Redis5({ ...place, ...login }), replicas: 0 }));
    }
    const urls = trio.addresses.map(({ host, port }) => withLogin(`redis://${host}:${port}`)).join();
    output += inspect(await command(['list', '--url', urls, '--sentinel', trio.name]));
    await trio.stop();
    expectNoSecret(/WRONGPASS/);
  });

  it('stays secret in a URL and in the command', async () => {
    for (const url of [redis.url, echoing.url, deadEnd('redis'), deadEnd('rediss')].map(withLogin)) {
      await tryStrategy(() => redisLock({ url }));
      output += inspect(await command(['inspect', 'a'], { REDIS_URL: url }));
    }
    output += inspect(
      await command(['list', '--cluster', '--url', withLogin(cluster.servers[0]?.url ?? '')]),
    );
    expectNoSecret(/code: 3/);
  });
});

describe.each([
  ['postgres', startPostgres],
  ['mariadb', startMariadb],
])('a password of %s', (scheme, startServer) => {
  it('stays secret when it is refused, and when the server dies', async () => {
    const server = await startServer();
    for (const url of [server.url, `${deadEnd(scheme)}/shop`].map(withLogin)) {
      await tryStrategy(() => sqlLock({ url }));
      output += inspect(await command(['list', '--url', url]));
    }

    const admin = await openDataSource(server.url);
    await prepareDatabase(admin);
    const statements =
      scheme === 'postgres'
        ? [`CREATE ROLE nobody LOGIN SUPERUSER PASSWORD '${PASSWORD}'`]
        : [`GRANT ALL ON *.* TO nobody@'%' IDENTIFIED BY '${PASSWORD}'`];
    for (const statement of statements) await admin.query(statement);
    await admin.destroy();
    Logger.overrideLogger(new ConsoleLogger());
    const dataSource = await openDataSource(withLogin(server.url));
    const strategies = [typeormLock(), sqlLock({ url: withLogin(server.url) })].map((factory) =>
      factory(contextOf(dataSource)),
    );
    const leases = [];
    for (const strategy of strategies) {
      await strategy.connect?.();
      leases.push(await strategy.acquire(request({ ttl: 3_000 })));
    }
    // MariaDB would wait for its clients, and the processes of PostgreSQL would outlive a kill.
    await (scheme === 'mariadb' ? server.kill() : server.stop());
    for (const { signal } of leases) {
      await eventually('the lock is lost', () => signal.aborted);
      show(signal.reason);
    }
    for (const lease of leases) await lease.release().catch(show);
    for (const strategy of strategies) {
      await strategy.acquire(request({ waitTime: 0 })).catch(show);
      await strategy.inspect?.('a').catch(show);
      await strategy.close?.();
    }
    await dataSource.destroy().catch(() => undefined);
    expectNoSecret(/LockLostError/);
  });
});
