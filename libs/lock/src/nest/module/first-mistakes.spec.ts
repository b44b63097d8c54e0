import { Injectable, Logger, type Provider } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { Redis } from 'ioredis';
import {
  createLocks,
  DistributedLock,
  leaseLock,
  LockModule,
  memoryLock,
  type LockModuleSettings,
  type LockTransactionsFactory,
} from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { openTelemetry } from 'nestjs-distributed-lock/opentelemetry';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { strategyNameOf } from '../../contracts/internal/factory-metadata.js';

/** No test connects to it. */
const REDIS = 'redis://:s3cret@redis.invalid';

afterEach(() => jest.restoreAllMocks());

async function logOfStart(options: LockModuleSettings, providers: Provider[] = []) {
  const log = jest.spyOn(Logger.prototype, 'log').mockImplementation();
  const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  const imports = [LockModule.forRoot({ strategy: memoryLock(), ...options })];
  const app = await Test.createTestingModule({ imports, providers }).compile();
  await app.init();
  await app.close();
  return { log: log.mock.calls.join('\n'), warnings: warn.mock.calls.flat() };
}

describe('the error of a first mistake', () => {
  const dashboard = (options: never) => LockDashboardModule.forRoot(options);
  const forRoot = (options: never) => logOfStart(options);
  const forRootAsync = (options: never) => LockModule.forRootAsync(options);

  it.each<[string, (options: never) => unknown, unknown]>([
    ['guards are missing', dashboard, undefined],
    ['{ guards: [AdminGuard] }', dashboard, [class Guard {}]],
    ['{ guards: [AdminGuard] }', dashboard, 'none'],
    ['redisLock({ options: { host, port } })', redisLock, { host: 'cache' }],
    ['redisLock({ options: { host, port } })', redisLock, { url: REDIS, password: 's3cret' }],
    ['redisLock({ options: { host, port } })', redisLock, { sentinels: [] }],
    ['redisLock({ client })', redisLock, new Redis(REDIS, { lazyConnect: true })],
    ['redisLock({ url })', redisLock, REDIS],
    ['url, options, client', redisLock, undefined],
    ['options: { host, port } })', sqlLock, { user: 'shop', password: 's3cret' }],
    ['give url', sqlLock, undefined],
    ['quorumLock({ nodes', quorumLock, [REDIS, REDIS, REDIS]],
    ['quorumLock({ nodes', quorumLock, { host: 'cache' }],
    ['nodes must be', quorumLock, undefined],
    ['TypeOrmModule.forRoot', typeormLock, { host: 'database' }],
    ["{ dataSource: 'name' }", typeormTransactions, 'reports'],
    ['strategy: redisLock({ url })', forRoot, { url: REDIS }],
    ['but got a string', forRoot, { strategy: REDIS }],
    ['sqlLock must be called', forRoot, { strategy: sqlLock }],
    ['typeormTransactions must be called', forRoot, { transactions: typeormTransactions }],
    ['belongs in transactions', forRoot, { strategy: typeormTransactions() }],
    ['openTelemetry()', forRoot, { instrumentation: openTelemetry }],
    ['useFactory', forRootAsync, undefined],
    ['useFactory', forRootAsync, { strategy: memoryLock() }],
    ['has no option strategy', forRootAsync, { useFactory: () => ({}), strategy: memoryLock() }],
    ['isGlobal', forRootAsync, { useFactory: () => ({}), global: true }],
    ['strategy is missing', forRoot, { strategy: undefined }],
    ['strategy is missing', (options) => LockModule.forRoot(options), undefined],
    ['strategy is missing', createLocks, undefined],
    ['strategy is missing', createLocks, { strategy: undefined }],
  ])('says %j (%#)', async (advice, call, options) => {
    const error = await (async () => call(options as never))().catch((thrown: unknown) => thrown);
    expect(error).toMatchObject({ code: 'LOCK_CONFIGURATION' });
    expect(String(error)).toContain(advice);
    expect(String(error)).not.toContain('s3cret');
  });
});

describe('transactions without their data source', () => {
  @Injectable()
  class Sales {
    @DistributedLock('sale', { transaction: 'reports' })
    async sell() {}
  }
  const reports = { provide: 'reportsDataSource', useValue: new DataSource({ type: 'postgres' }) };

  it.each<[() => LockTransactionsFactory, RegExp]>([
    [typeormTransactions, /no data source, which typeormTransactions\(\) needs/],
    [clsTransactions, /clsTransactions\(\).*TransactionHost/],
    [sequelizeTransactions, /sequelizeTransactions\(\) needs one default instance/],
  ])('start with a warning: %p', async (transactions, warning) => {
    const { warnings } = await logOfStart({ transactions: transactions() });
    expect(warnings).toEqual([expect.stringMatching(warning)]);
  });

  it('name the data source that a method asks for', async () => {
    const { warnings } = await logOfStart({ transactions: typeormTransactions() }, [Sales]);
    expect(warnings).toEqual([expect.stringContaining('no data source named "reports"')]);
  });

  it.each([[[reports]], [[reports, Sales]]])('accept a named one that connects later', async (providers) => {
    const { warnings } = await logOfStart({ transactions: typeormTransactions() }, providers);
    expect(warnings).toEqual([]);
  });
});

describe('the name of a strategy', () => {
  const store = { take: jest.fn(), renew: jest.fn(), release: jest.fn() };

  it('is in the start log as it was written, also behind a function', async () => {
    const { log } = await logOfStart({
      strategy: (nest) => leaseLock(() => store)(nest),
      strategies: { local: memoryLock() },
    });
    expect(log).toMatch(/leaseLock locks .*; memoryLock "local" locks /);
  });

  it.each([
    ['redisLock()', redisLock({ url: REDIS })],
    ['sqlLock()', sqlLock({ url: 'postgres://postgres.invalid/shop' })],
    ['quorumLock()', quorumLock({ nodes: ['a', 'b', 'c'].map((host) => `redis://${host}.invalid`) })],
    ['typeormLock()', typeormLock()],
  ])('is %s', async (name, factory) => {
    const strategy = factory({
      strategy: 'default',
      get: () => new DataSource({ type: 'postgres' }) as never,
    });
    expect(strategyNameOf(strategy)).toBe(name);
    await strategy.close?.();
  });
});
