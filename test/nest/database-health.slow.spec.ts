import { randomBytes } from 'node:crypto';
import type { DynamicModule, INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { TerminusModule } from '@nestjs/terminus';
import { TypeOrmModule } from '@nestjs/typeorm';
import { DistributedLock, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LockHealthIndicator, type LockHealthOptions } from 'nestjs-distributed-lock/terminus';
import {
  InstallDistributedLock1798156800000,
  typeormLock,
  typeormTransactions,
} from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { cachePassword } from '../support/servers/mysql-server';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeOnSql, query } from '../support/sql-locks';
import { TcpProxy } from '../support/tcp-proxy';

type ModuleOptions = Parameters<typeof LockModule.forRoot>[0];

const POOL_SIZE = 3;
const PASSWORD = 'hunter2-of-the-shop';
/** Long enough for a busy machine. */
const LONG_TIMEOUT = { timeout: 10_000 };

let redis: SharedServer;

beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const withRedis = (): ModuleOptions => ({
  strategy: redisLock({ url: redis.url }),
  transactions: typeormTransactions(),
});

/** Each setup, with the entry of the result that tells of the database. */
const SETUPS: readonly (readonly [name: string, entry: string, options: () => ModuleOptions])[] = [
  ['typeormLock()', 'default', () => ({ strategy: typeormLock() })],
  ['sqlLock()', 'default', () => ({ strategy: sqlLock({ dataSource: 'default' }) })],
  ['Redis and typeormTransactions()', 'transactions', withRedis],
];

describeOnSql('LockHealthIndicator', (scene) => {
  const { isPostgres, id: type } = scene;
  const cleanUps: (() => unknown)[] = [];
  let app: INestApplicationContext;
  let proxy: TcpProxy;
  let user: string;
  let url: URL;

  afterEach(async () => {
    for (const step of cleanUps.splice(0).reverse()) await step();
  });

  async function start(options: ModuleOptions, more: DynamicModule[] = []): Promise<void> {
    user = `app_${randomBytes(4).toString('hex')}`;
    const database = new URL(scene.url).pathname.slice(1);
    await query(
      scene.url,
      `CREATE USER ${user} ${isPostgres ? 'PASSWORD' : 'IDENTIFIED BY'} '${PASSWORD}'`,
      `GRANT ALL ON ${isPostgres ? 'SCHEMA public' : `${database}.*`} TO ${user}`,
    );
    proxy = await TcpProxy.open(scene.server);
    cleanUps.push(() => proxy.close());
    url = Object.assign(new URL(scene.url), { username: user, password: PASSWORD, port: proxy.port });
    if (type === 'mysql') await cachePassword(url.href);
    const imports = [
      TerminusModule.forRoot({ logger: false }),
      TypeOrmModule.forRoot({
        type,
        url: url.href,
        poolSize: POOL_SIZE,
        migrations: [InstallDistributedLock1798156800000],
        migrationsRun: true,
      }),
      LockModule.forRoot(options),
      ...more,
    ];
    const module = { module: class App {}, imports, providers: [LockHealthIndicator] };
    app = await NestFactory.createApplicationContext(module, { abortOnError: false });
    cleanUps.push(() => app.close());
  }

  async function check(options?: LockHealthOptions): Promise<Record<string, unknown>> {
    const { locks } = await app.get(LockHealthIndicator).isHealthy('locks', options);
    expect(JSON.stringify(locks)).not.toContain(PASSWORD);
    return locks;
  }

  const untilUp = (): Promise<unknown> =>
    eventually('the check is up', async () => (await check())['status'] === 'up');

  async function fillPool(): Promise<void> {
    const runners = Array.from({ length: POOL_SIZE }, () => app.get(DataSource).createQueryRunner());
    await Promise.all(runners.map((runner) => runner.connect()));
    cleanUps.push(() => Promise.all(runners.map((runner) => runner.release())));
  }

  describe.each(SETUPS)('with %s', (_name, entry, options) => {
    const down = { status: 'down', [entry]: expect.stringMatching(/^down: \S/) as string };

    beforeEach(() => start(options()));

    it('is up while the pool is full, and down only while the database is silent', async () => {
      await fillPool();
      expect(await check(LONG_TIMEOUT)).toMatchObject({ status: 'up' });
      proxy.fallSilent();
      cleanUps.push(() => proxy.speakAgain());
      expect(await check()).toMatchObject(down);
      proxy.speakAgain();
      await untilUp();
    });

    it('is down while the database is silent behind an idle pool', async () => {
      await untilUp();
      proxy.fallSilent();
      cleanUps.push(() => proxy.speakAgain());
      expect(await check()).toMatchObject(down);
      proxy.speakAgain();
      await untilUp();
    });

    it('is down while the database is stopped', async () => {
      await untilUp();
      await scene.server.kill();
      const stopped = await check().finally(() => scene.server.restart());
      expect(stopped).toMatchObject(down);
      if (type === 'mysql') await cachePassword(url.href);
      await untilUp();
    });
  });

  it('is up while locked calls use all connections that locks may take', async () => {
    await start({ strategy: typeormLock({ maxConnections: 1 }) });
    const [held, done] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
    const call = app.get(LockService).run('stock:1', () => (held.resolve(), done.promise));
    await held.promise;
    const result = await check(LONG_TIMEOUT).finally(() => done.resolve());
    await call;
    expect(result).toMatchObject({ status: 'up' });
  });

  it('is up while the pool is full and the database allows no further connection', async () => {
    await start({ strategy: typeormLock() });
    await fillPool();
    const limit = isPostgres ? 'CONNECTION LIMIT' : 'WITH MAX_USER_CONNECTIONS';
    await query(scene.url, `ALTER USER ${user} ${limit} 1`);
    await untilUp();
  });

  it('is down if the database responds, but typeormLock() can take no lock', async () => {
    await start({ strategy: typeormLock() });
    await query(scene.url, 'DROP TABLE distributed_lock');
    expect(await check(LONG_TIMEOUT)).toMatchObject({
      status: 'down',
      default: expect.stringContaining('distributed_lock') as string,
    });
  });

  it('is up while a second data source is not open yet', async () => {
    class Reports {
      @DistributedLock('report', { transaction: 'reports' })
      async write(): Promise<void> {}
    }
    const reports = TypeOrmModule.forRoot({
      name: 'reports',
      type,
      url: scene.url,
      manualInitialization: true,
    });
    await start(withRedis(), [reports, { module: class ReportsModule {}, providers: [Reports] }]);
    expect(await check(LONG_TIMEOUT)).toMatchObject({ status: 'up' });
  });

  it('leaves out the database of transactions if it is asked for one strategy', async () => {
    await start(withRedis());
    expect(Object.keys(await check({ ...LONG_TIMEOUT, strategy: 'default' })).sort()).toEqual([
      'default',
      'status',
    ]);
  });
});
