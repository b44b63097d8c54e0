import { Logger, Module } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { ClsPluginTransactional, TransactionHost } from '@nestjs-cls/transactional';
import { TransactionalAdapterTypeOrm } from '@nestjs-cls/transactional-adapter-typeorm';
import { ClsModule } from 'nestjs-cls';
import {
  LockModule,
  LockService,
  memoryLock,
  outsideLocks,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { openDataSource } from '../support/typeorm/lock-data-source';

let server: SharedServer;
let dataSource: DataSource;
let app: TestingModule | undefined;
let lines: string[];

beforeAll(async () => (server = await sharedPostgres()));
afterAll(() => server.stop());

beforeEach(async () => {
  dataSource = await openDataSource(server.url);
  lines = [];
  jest.spyOn(Logger.prototype, 'log').mockImplementation((line) => void lines.push(String(line)));
});

afterEach(async () => {
  await app?.close().catch(() => undefined);
  app = undefined;
  await dataSource.destroy();
  jest.restoreAllMocks();
});

async function compile(options: LockModuleSettings): Promise<TestingModule> {
  @Module({ providers: [{ provide: DataSource, useValue: dataSource }], exports: [DataSource] })
  class DataSourceModule {}
  const adapter = new TransactionalAdapterTypeOrm({ dataSourceToken: DataSource });
  const plugins = [new ClsPluginTransactional({ imports: [DataSourceModule], adapter })];
  const imports = [
    ClsModule.forRoot({ plugins }),
    DataSourceModule,
    LockModule.forRoot({ strategy: memoryLock(), ...options }),
  ];
  return (app = await Test.createTestingModule({ imports }).compile());
}

const start = async (options: LockModuleSettings) => (await compile(options)).init();
const patchLines = () => lines.filter((line) => line.startsWith('Patched'));

/** All members of an object and of its class. */
const membersOf = (object: object) =>
  [object, Object.getPrototypeOf(object) as object].map((each) => Object.getOwnPropertyDescriptors(each));

function membersOfTypeorm() {
  const builder = dataSource.createQueryBuilder();
  const classes = [
    dataSource.manager,
    dataSource.driver.createQueryRunner('master'),
    builder.insert(),
    builder.update(),
  ];
  return [membersOf(dataSource), classes.map((each) => membersOf(each)[1])];
}

/** Whether a lock inside the transaction is still held after its call. */
async function isKeptBy(transaction: (work: () => Promise<boolean>) => Promise<boolean>): Promise<boolean> {
  const locks = app?.get(LockService) as LockService;
  return transaction(() => locks.run('a', () => undefined).then(async () => (await locks.inspect('a')).held));
}

// First, because other applications of this file patch TypeORM's classes.
describe('integrations: { typeorm: false, cls: false }', () => {
  it('leaves both packages untouched, and locks all the same', async () => {
    const module = await compile({ integrations: { typeorm: false, cls: 'false' } });
    const host = module.get(TransactionHost);
    const members = () => [
      membersOfTypeorm(),
      membersOf(host),
      membersOf(Reflect.get(host, '_options') as object),
    ];
    const before = members();
    await module.init();
    expect(await isKeptBy((work) => host.withTransaction(work))).toBe(false);
    expect([members(), patchLines()]).toEqual([before, []]);
    expect(await host.withTransaction(async () => outsideLocks(() => host.isTransactionActive()))).toBe(
      false,
    );
  });

  it('keeps a lock through the host if only TypeORM is left alone', async () => {
    const before = membersOfTypeorm();
    const host = (await start({ integrations: { typeorm: false } })).get(TransactionHost);
    expect(await isKeptBy((work) => host.withTransaction(work))).toBe(true);
    expect([membersOfTypeorm(), patchLines()]).toEqual([before, [expect.not.stringContaining('TypeORM')]]);
  });

  it.each<[string, LockModuleSettings]>([
    ['typeormLock()', { strategy: typeormLock(), integrations: { typeorm: false } }],
    ['typeormTransactions()', { transactions: typeormTransactions(), integrations: { typeorm: false } }],
    ['clsTransactions()', { transactions: clsTransactions(), integrations: { cls: false } }],
  ])('stops the start with %s', async (name, options) => {
    await expect(start(options)).rejects.toThrow(`${name} needs its patches`);
  });

  it.each([[{ typeOrm: false }], [{ typeorm: 'maybe' }], [{ cls: null }], [false], [[]]])(
    'refuses %j',
    async (integrations) => {
      await expect(start({ integrations: integrations as never })).rejects.toMatchObject({
        code: 'LOCK_CONFIGURATION',
      });
    },
  );
});

describe('the start', () => {
  it('names what was patched in one log line', async () => {
    await start({});
    expect(patchLines()).toEqual([
      expect.stringMatching(
        /TypeORM \(1 data source\) and @nestjs-cls\/transactional \(1 host\), so that [^.]+: see docs\/reference\/integrations\.md\.$/,
      ),
    ]);
  });

  it('patches only TypeORM with cls: false, which then sees the host’s transactions', async () => {
    const host = (await start({ integrations: { cls: false } })).get(TransactionHost);
    expect(await isKeptBy((work) => host.withTransaction(work))).toBe(true);
    expect([Object.hasOwn(host, 'tx'), patchLines()]).toEqual([
      false,
      [expect.not.stringContaining('@nestjs-cls')],
    ]);
  });
});
