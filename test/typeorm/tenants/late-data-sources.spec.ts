/** Rule 5 for data sources that are no providers at the start. `tenants.slow.spec.ts` has the cases that need a fresh process. */
import { Logger, type Provider } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { LockModule, memoryLock, LockService, type LockModuleSettings } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type DataSourceOptions, type EntityManager } from 'typeorm';
import { anyPostgres, LockBench } from '../../support/typeorm/lock-bench';
import { Order } from '../../support/typeorm/stock.entity';

const bench = new LockBench();
let locks: LockService;
let close: () => Promise<void>;

beforeAll(() => bench.open(anyPostgres));
afterEach(() => close().then(() => jest.restoreAllMocks()));
afterAll(() => bench.close());

async function start(settings: LockModuleSettings = {}, main?: DataSource): Promise<void> {
  const providers: Provider[] = main ? [{ provide: DataSource, useValue: main }] : [];
  const app = await Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: memoryLock(), ...settings })],
    providers,
  }).compile();
  locks = (await app.init()).get(LockService);
  close = () => app.close();
}

const write = (manager: EntityManager) => manager.insert(Order, { buyer: 'a' });
const isHeld = async () => (await locks.inspect('invoice')).held;
const isKept = (manager: EntityManager, transaction = false) =>
  locks.run('invoice', () => write(manager), { transaction }).then(isHeld);

it('keeps a lock in the first transaction of data sources from before and after the start', async () => {
  const early = await bench.openDataSource();
  await start();
  for (const tenant of [early, await bench.openDataSource()])
    expect([await tenant.transaction(isKept), await isHeld()]).toEqual([true, false]);
});

it('keeps a lock in the transaction of its first query runner', async () => {
  await start();
  const runner = (await bench.openDataSource()).createQueryRunner();
  await runner.connect();
  await runner.startTransaction();
  const wasKept = await isKept(runner.manager);
  await runner.commitTransaction().finally(() => runner.release());
  expect([wasKept, await isHeld()]).toEqual([true, false]);
});

it.each<[string, (tenant: DataSource) => DataSource]>([
  [
    'a proxy',
    (tenant) => new Proxy({} as DataSource, { get: (_, name) => Reflect.get(tenant, name) as unknown }),
  ],
  ['an object that inherits from it', (tenant) => Object.create(tenant) as DataSource],
])('keeps a lock in the first query runner that comes from %s', async (_, standInFor) => {
  await start();
  const runner = standInFor(await bench.openDataSource()).createQueryRunner();
  await runner.connect();
  await runner.startTransaction();
  const wasKept = await isKept(runner.manager);
  await runner.commitTransaction().finally(() => runner.release());
  expect([wasKept, await isHeld()]).toEqual([true, false]);
});

it.each([false, true])('keeps tenants apart behind a proxy that forwards writes: %s', async (forwards) => {
  await start();
  const names = ['main', 'oak', 'elm'];
  const sources = await Promise.all(
    names.map((applicationName) =>
      new DataSource({ ...bench.dataSource.options, applicationName } as DataSourceOptions).initialize(),
    ),
  );
  let current = sources[1];
  const tenant = new Proxy(sources[0], {
    get: (_, name) => Reflect.get(current, name) as unknown,
    ...(forwards && { set: (_, name, value) => Reflect.set(current, name, value) }),
  });
  const nameOf = async (source: DataSource) =>
    (await source.query<{ application_name: string }[]>('SHOW application_name'))[0].application_name;
  try {
    expect(await nameOf(tenant)).toBe('oak');
    current = sources[2];
    expect(await Promise.all([...sources, tenant].map(nameOf))).toEqual([...names, 'elm']);
  } finally {
    await Promise.all(sources.map((source) => source.destroy()));
  }
});

it('keeps a lock in the onModuleInit of a global module that comes first', async () => {
  let wasKept: boolean | undefined;
  const onModuleInit = async () => (wasKept = await (await bench.openDataSource()).transaction(isKept));
  const tenants = {
    module: class Tenants {},
    global: true,
    providers: [{ provide: 'tenants', useValue: { onModuleInit } }],
  };
  const app = await Test.createTestingModule({
    imports: [tenants, LockModule.forRoot({ strategy: memoryLock() })],
  }).compile();
  [locks, close] = [app.get(LockService), () => app.close()];
  await app.init();
  expect(wasKept).toBe(true);
});

it('is switched off, also after an application that had it on', async () => {
  await start().then(() => close());
  await start({ integrations: { typeorm: false } });
  expect(await (await bench.openDataSource()).transaction(isKept)).toBe(false);
});

it('keeps the lock of a call with a transaction elsewhere, and warns of its write', async () => {
  await start({ transactions: typeormTransactions() }, bench.dataSource);
  const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  expect(await (await bench.openDataSource()).transaction((manager) => isKept(manager, true))).toBe(true);
  expect(warn.mock.calls).toEqual([[expect.stringContaining('neither fenced nor rolled back')]]);
});

it('refuses a write in its transaction under typeormLock() of another data source', async () => {
  await start({ strategy: typeormLock() }, bench.dataSource);
  const write = (manager: EntityManager) => locks.run('stock:1', () => manager.query('DELETE FROM stock'));
  await bench.dataSource.transaction(write);
  await expect((await bench.openDataSource()).transaction(write)).rejects.toThrow('before the commit');
});
