/** Settings that work, but most likely not as they were meant. */
import { ConsoleLogger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  createLocks,
  dataLayerTransactions,
  DistributedLock,
  DistributedLockInterceptor,
  Leader,
  LockModule,
  memoryLock,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { Masters } from '../support/masters';
import { printed } from '../support/printed';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

let masters: Masters;
let bench: LockBench;
let url: string;

beforeAll(async () => {
  [masters, bench] = await Promise.all([Masters.start(3), LockBench.open(anyPostgres)]);
  [url = ''] = masters.urls;
  await bench.dataSource.query('CREATE SCHEMA shop; CREATE SCHEMA "shop "');
});
afterAll(() => Promise.all([masters.stop(), bench.close()]));

async function start(settings: LockModuleSettings): Promise<void> {
  const providers = [{ provide: DataSource, useValue: await bench.openDataSource() }];
  const builder = Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: memoryLock(), ...settings })],
    providers,
  });
  await (await (await builder.setLogger(new ConsoleLogger()).compile()).init()).close();
}

describe('a name with quotes or spaces', () => {
  const warnings = () => printed().match(/\w+(?=: .*, whose quotes or spaces)/g) ?? [];

  it.each<[string, string, (name: string) => LockModuleSettings['strategy']]>([
    ['prefix', '"shop:"', (prefix) => redisLock({ url, prefix })],
    ['prefix', "'shop:'", (prefix) => redisLock({ url, prefix })],
    ['keyPrefix', ' shop:', (keyPrefix) => redisLock({ url, options: { keyPrefix } })],
    ['prefix', 'shop:\r', (prefix) => quorumLock({ nodes: masters.urls, prefix })],
    ['schema', 'shop ', (schema) => sqlLock({ url: bench.server.url, schema })],
    ['resources', ' shop', (name) => redisLock({ url, resources: ['job', name] })],
  ])('is warned of once in %s: %j', async (option, name, strategy) => {
    await start({ strategy: strategy(name.replace(/["'\s]/g, '')) });
    expect(warnings()).toEqual([]);
    await start({ strategy: strategy(name) });
    expect(warnings()).toEqual([option]);
  });

  it('is shown without a password', async () => {
    await start({ strategy: redisLock({ url, prefix: '"redis://shop:hunter2@cache"' }) });
    expect(warnings()).toEqual(['prefix']);
    expect(printed()).not.toContain('hunter2');
  });

  it('keeps its locks where they are', async () => {
    await using locks = await createLocks({ strategy: redisLock({ url, prefix: '"kept:"' }) });
    const keys = await locks.run('stock', () => masters.servers[0]?.ask('KEYS', '"kept:"*'));
    expect(keys).toContain('stock');
  });
});

describe('a duration without its unit', () => {
  const warnings = () => printed().match(/\w+(?=: \d+, which means)/g) ?? [];

  it.each<[string, (time: string) => LockModuleSettings]>([
    ['shutdownTimeout', (shutdownTimeout) => ({ shutdownTimeout })],
    ['waitTime', (waitTime) => ({ defaults: { waitTime } })],
    ['holdAtLeast', (holdAtLeast) => ({ defaults: { holdAtLeast } })],
    ['ttl', (ttl) => ({ defaults: { ttl } })],
    ['timeout', (timeout) => ({ strategy: sqlLock({ url: bench.server.url, timeout }) })],
    ['waitTime', (waitTime) => ({ transactions: typeormTransactions({ waitTime }) })],
    ['waitTime', (waitTime) => ({ transactions: dataLayerTransactions(() => ({}) as never, { waitTime }) })],
    ['idleTimeout', (idleTimeout) => ({ strategy: sqlLock({ url: bench.server.url, idleTimeout }) })],
    ['connectionWaitTime', (connectionWaitTime) => ({ strategy: typeormLock({ connectionWaitTime }) })],
  ])('is warned of in %s', async (option, settings) => {
    await start(settings('9m'));
    expect(warnings()).toEqual([]);
    await start(settings('540'));
    expect(warnings()).toEqual([option]);
  });

  it.each<[LockModuleSettings, string[]]>([
    [{ shutdownTimeout: 30 }, ['shutdownTimeout']],
    [{ shutdownTimeout: '0' }, []],
    [{ shutdownTimeout: 100, defaults: { waitTime: 10, holdAtLeast: 20, ttl: 1_200 } }, []],
    [{ shutdownTimeout: '30ms', defaults: { waitTime: '200' } }, []],
    [{ http: { retryAfter: 5_000 } }, ['retryAfter']],
    [{ http: { retryAfter: 30 } }, []],
  ])('in %j gives the warnings %j', async (settings, expected) => {
    await start(settings);
    expect(warnings()).toEqual(expected);
  });

  it('is not looked for in other getters of a class of options', async () => {
    class Config {
      readonly strategy = memoryLock();
      readonly shutdownTimeout = '9s';

      get timeout(): number {
        throw new Error('HTTP_TIMEOUT is not set');
      }
    }
    const imports = [LockModule.forRootAsync({ useFactory: () => new Config() })];
    const builder = Test.createTestingModule({ imports }).setLogger(new ConsoleLogger());
    await (await (await builder.compile()).init()).close();
    expect(warnings()).toEqual([]);
  });

  it('is warned of by createLocks, and once by its calls', async () => {
    const strategy = quorumLock({ nodes: masters.urls, retryDelay: '1', nodeTimeout: '30s' });
    await using locks = await createLocks({ strategy, shutdownTimeout: '30' });
    await locks.run('export', () => undefined, { waitTime: '30s', holdAtMost: 3_600_060 });
    for (let time = 0; time < 2; time += 1) await locks.run('export', () => undefined, { ttl: '86400' });
    expect(warnings()).toEqual(['shutdownTimeout', 'retryDelay', 'ttl']);
  });

  it('is warned of in decorators and interceptors', async () => {
    class Feed {
      @Leader('feed', { retryDelay: '5' })
      listen(): void {}

      @DistributedLock('import', { holdAtLeast: '60' })
      async run(): Promise<void> {}
    }
    DistributedLockInterceptor.of('stock', { waitTime: '5' });
    const builder = Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
      providers: [Feed],
    });
    await (await (await builder.setLogger(new ConsoleLogger()).compile()).init()).close();
    expect(warnings()).toEqual(['retryDelay', 'waitTime', 'holdAtLeast']);
  });
});
