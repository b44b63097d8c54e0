/** A lock says whether it is a transaction, and nothing that it says is ignored. */
import {
  BadRequestException,
  ConsoleLogger,
  Controller,
  ForbiddenException,
  Get,
  HttpException,
  Post,
  Put,
  Res,
  UnauthorizedException,
  UseInterceptors,
  type ModuleMetadata,
  type Type,
} from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  DistributedLockInterceptor,
  ExclusiveJob,
  LockModule,
  LockService,
  memoryLock,
  type LockModuleSettings,
  type LockTransactions,
} from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { printed } from '../support/printed';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';

let bench: LockBench;
let app: TestingModule | undefined;

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterEach(async () => {
  await app?.close();
  app = undefined;
});
afterAll(() => bench.close());

const [YES, NO] = [{ transaction: true }, { transaction: false }];
const LAYER = { strategy: memoryLock(), transactions: typeormTransactions() };
const ROW_LOCK = { strategy: typeormLock() };
const MIXED = { ...ROW_LOCK, strategies: { jobs: memoryLock({ resources: ['job'] }) } };

async function start(settings: LockModuleSettings, { providers = [], controllers }: ModuleMetadata = {}) {
  const module = await Test.createTestingModule({
    imports: [LockModule.forRoot(settings)],
    providers: [...providers, { provide: DataSource, useValue: bench.dataSource }],
    controllers,
  }).compile();
  module.useLogger(new ConsoleLogger());
  return (app = await module.init());
}

type Shop = Type<{ run(work: () => Promise<unknown>): Promise<unknown> }>;

/** The decorators are listed from top to bottom. */
function shop(...decorators: unknown[]): Shop {
  class Shop {
    run(work: () => Promise<unknown>): Promise<unknown> {
      return work();
    }
  }
  const plain = Object.getOwnPropertyDescriptor(Shop.prototype, 'run');
  Object.defineProperty(
    Shop.prototype,
    'run',
    Reflect.decorate(decorators as MethodDecorator[], Shop.prototype, 'run', plain),
  );
  return Shop;
}

const lock = (options = {}, key: unknown = 'stock:1') => DistributedLock(key as string, options);
const job = (options = {}) => ExclusiveJob('job:1', options);
const write = () => bench.dataSource.manager.insert(Order, { buyer: 'ann' });
const isTransaction = () =>
  Promise.resolve(bench.dataSource.createQueryRunner()).then(async (runner) => {
    const ask = async () => JSON.stringify(await runner.query('SELECT txid_current()'));
    return (await ask()) === (await ask().finally(() => runner.release()));
  });

describe('a method', () => {
  it.each<[string, LockModuleSettings, unknown, string]>([
    ['no option beside transactions', LAYER, lock(), 'must say whether to run in a transaction'],
    ['a key function', LAYER, lock({}, () => 'stock:1'), 'must say whether to run in a transaction'],
    ['a job under a default of true', { ...LAYER, defaults: YES }, job(), 'whether the whole job'],
    ['false under typeormLock()', ROW_LOCK, lock(NO), 'add a second strategy'],
    ['false for one key of typeormLock()', MIXED, lock(NO, ['job:1', 'stock:1']), 'add a second strategy'],
  ])('fails the start with %s', async (_, settings, decorator, message) => {
    await expect(start(settings, { providers: [shop(decorator)] })).rejects.toThrow(message);
  });

  it.each<[string, LockModuleSettings, unknown, boolean]>([
    ['true', LAYER, lock(YES), true],
    ['false', LAYER, lock(NO), false],
    ['a default of true', { ...LAYER, defaults: YES }, lock(), true],
    ['a default of false', { ...LAYER, defaults: NO }, lock(), false],
    ['a job', LAYER, job(), false],
    ['a limit', LAYER, lock({ limit: 2 }), false],
    ['shared', LAYER, lock({ shared: true }), false],
    ['a limit under a default of true', { ...LAYER, defaults: YES }, lock({ limit: 2 }), false],
    ['shared under a default of true', { ...LAYER, defaults: YES }, lock({ shared: true }), false],
    ['a job that says false', { ...LAYER, defaults: YES }, job(NO), false],
    ['typeormLock() beside transactions', { ...LAYER, ...ROW_LOCK }, lock(), true],
    ['typeormLock() and a default of false', { ...ROW_LOCK, defaults: NO }, lock(), true],
    [
      "typeormLock(), and the false that 'run' needs",
      { ...ROW_LOCK, defaults: YES },
      lock({ ...NO, whenUnavailable: 'run' }),
      true,
    ],
    ['false for another strategy', MIXED, lock(NO, 'job:1'), false],
  ])('starts with %s', async (_, settings, decorator, hasTransaction) => {
    const Shop = shop(decorator);
    expect(await (await start(settings, { providers: [Shop] })).get(Shop).run(isTransaction)).toBe(
      hasTransaction,
    );
  });
});

it('a call that only its key leads to typeormLock() is refused with transaction: false', async () => {
  const Shop = shop(lock(NO, () => 'stock:1'));
  const module = await start(MIXED, { providers: [Shop] });
  const [work, locks] = [jest.fn(), module.get(LockService)];
  await expect(module.get(Shop).run(work)).rejects.toThrow('add a second strategy');
  await expect(locks.run('stock:1', work, NO)).rejects.toThrow('add a second strategy');
  expect([work.mock.calls, await outcome(locks.run('job:1', work, NO))]).toEqual([
    [expect.anything()],
    'fine',
  ]);
});

it('LockService.run need not say it', async () => {
  expect(await (await start(LAYER)).get(LockService).run('stock:1', isTransaction)).toBe(false);
});

it("a lock is refused in a transaction whose end can't be seen, unless it has several holders", async () => {
  const transactions = (): LockTransactions => ({ isActive: () => true, run: (_request, work) => work() });
  const locks = (await start({ strategy: memoryLock(), transactions })).get(LockService);
  const work = jest.fn();
  await expect(locks.run('stock:1', work, { holdAtLeast: '1h' })).rejects.toThrow('Take the lock first');
  expect([work.mock.calls, (await locks.inspect('stock:1')).held]).toEqual([[], false]);
  expect(await outcome(locks.run('api', work, { limit: 2 }))).toBe('fine');
});

describe('a locked route with @Res()', () => {
  function route(passthrough: boolean, ...decorators: unknown[]): ModuleMetadata {
    const Route = shop(...decorators);
    Res({ passthrough })(Route.prototype as object, 'run', 0);
    Controller()(Route);
    return { controllers: [Route] };
  }
  const of = (options = {}) => UseInterceptors(DistributedLockInterceptor.of('stock:<params.id>', options));

  it.each<[string, LockModuleSettings, unknown[]]>([
    ['a transaction', LAYER, [Post(), lock(YES)]],
    ['a default', { ...LAYER, defaults: YES }, [Put(), lock()]],
    ['the interceptor', LAYER, [Post(), of(YES)]],
    ['typeormLock()', ROW_LOCK, [Post(), lock()]],
    ['typeormLock() and a key function', ROW_LOCK, [Post(), lock({}, () => 'stock:1')]],
  ])('fails the start with %s', async (_, settings, decorators) => {
    await expect(start(settings, route(false, ...decorators))).rejects.toThrow('answer before the commit');
  });

  it.each<[string, boolean, unknown[]]>([
    ['passthrough', true, [Post(), lock(YES)]],
    ['a GET', false, [Get(), of(YES)]],
    ['no transaction', false, [Post(), lock(NO)]],
  ])('starts with %s', async (_, passthrough, decorators) => {
    await expect(start(LAYER, route(passthrough, ...decorators))).resolves.toBeDefined();
  });
});

describe.each<[string, LockModuleSettings]>([
  ['typeormLock()', ROW_LOCK],
  ['a data layer', { ...LAYER, defaults: YES }],
])('a refusal under %s', (_, settings) => {
  const lines = () => printed().match(/writes were undone.*#keep-a-write-when-you-refuse/g)?.length ?? 0;
  const read = () =>
    bench.dataSource.query("SET LOCAL lock_timeout = '9s'").then(() => bench.dataSource.manager.count(Order));

  it.each<[string, number, () => Promise<unknown>, Error]>([
    ['401 after a write', 1, write, new UnauthorizedException()],
    ['403 after a write', 1, write, new ForbiddenException()],
    ['429 after a write', 1, write, new HttpException('Too many attempts', 429)],
    ['400 after a write', 0, write, new BadRequestException()],
    ['401 after reads', 0, read, new UnauthorizedException()],
  ])('with %s is logged %d times in two calls', async (_title, count, work, error) => {
    const Shop = shop(lock());
    const logins = (await start(settings, { providers: [Shop] })).get(Shop);
    const refuse = () => work().then(() => Promise.reject(Object.create(error) as Error));
    for (const attempt of [refuse, () => logins.run(refuse)])
      await expect(logins.run(attempt)).rejects.toThrow(error.message);
    expect(lines()).toBe(count);
  });
});

it('a refusal is not logged if its write has stayed', async () => {
  const locks = (await start(LAYER)).get(LockService);
  await expect(
    locks.run('login:1', () => write().then(() => Promise.reject(new UnauthorizedException()))),
  ).rejects.toThrow();
  expect(printed()).not.toContain('were undone');
});
