import type { Provider } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { PrismaPg } from '@prisma/adapter-pg';
import { drizzle } from 'drizzle-orm/node-postgres';
import { drizzle as drizzleSqlite } from 'drizzle-orm/sql-js';
import { drizzle as drizzle033 } from 'drizzle-orm033/node-postgres';
import {
  DistributedLock,
  LockModule,
  LockService,
  memoryLock,
  type LockTransactionsFactory,
} from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { Client, Pool } from 'pg';
import initSqlJs from 'sql.js';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { eventually } from '../support/eventually';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import { printed } from '../support/printed';
import { PrismaClient } from '../support/prisma/generated/prisma/client';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

class Shop {
  @DistributedLock('stock', { transaction: true })
  async run(work: () => Promise<unknown>): Promise<unknown> {
    return work();
  }
}

class Reports {
  @DistributedLock('report', { transaction: 'reports' })
  async run(work: () => Promise<unknown>): Promise<unknown> {
    return work();
  }
}

const bench = new LockBench();
const opened: { close(): Promise<unknown> }[] = [];
const closing = <T extends (typeof opened)[number]>(each: T) => (opened.unshift(each), each);

beforeAll(() => bench.open(anyPostgres));
beforeEach(() => createStock(bench));
afterEach(async () => {
  jest.restoreAllMocks();
  for (const each of opened.splice(0)) await each.close();
});
afterAll(() => bench.close());

const provide = (useValue: unknown, token = 'CLIENT'): Provider => ({ provide: token, useValue });
const start = async (transactions: LockTransactionsFactory, ...providers: Provider[]) =>
  closing((await startWithOrm({ transactions }, { providers })).module);

async function startReplaced(transactions: LockTransactionsFactory, client: unknown) {
  const builder = Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: memoryLock(), transactions })],
    providers: [Shop, provide(client)],
  });
  replaceLocks(builder);
  return closing(await (await builder.setLogger(console).compile()).init()).get(Shop);
}

/** The stock after a call that has written and failed. */
async function afterFailed(service: Shop, write: () => Promise<unknown>) {
  await expect(service.run(() => write().then(() => Promise.reject(new Error('declined'))))).rejects.toThrow(
    'declined',
  );
  return quantityOf(bench);
}

/** Answers every name, as those of `jest-mock-extended` do. */
const deepMock = (target: object = {}): object =>
  new Proxy(target, {
    get: (_target, name) =>
      name === 'then' || typeof name === 'symbol' ? undefined : deepMock(() => undefined),
  });

describe.each([
  ['Prisma', prismaTransactions],
  ['Drizzle', drizzleTransactions],
] as const)('the start with %s', (name, transactions) => {
  const open = () => closing(DATA_LAYERS[name](bench.server.url));

  it('stops at an unknown token, also without a transactional method', () =>
    expect(start(transactions('OTHER'), provide(open().client))).rejects.toThrow(
      "can't get the provider OTHER",
    ));

  it('stops at a missing private member, also under replaceLocks', async () => {
    const { client } = open() as { client: { _originalClient?: object; session: object } };
    Object.assign(client._originalClient ?? client.session, {
      _createItxClient: undefined,
      prepareQuery: undefined,
    });
    const message = /has no (_createItxClient|session.prepareQuery),/;
    await expect(start(transactions('CLIENT'), provide(client))).rejects.toThrow(message);
    await expect(startReplaced(transactions('CLIENT'), client)).rejects.toThrow(message);
  });

  it('names the field that has the client, also under replaceLocks', async () => {
    const service = { db: open().client };
    await expect(start(transactions('CLIENT'), provide(service))).rejects.toThrow("{ field: 'db' }");
    await expect(startReplaced(transactions('CLIENT', { field: 'bd' }), service)).rejects.toThrow(
      "{ field: 'db' }",
    );
  });

  it('names a getter that has the client, under replaceLocks', async () => {
    const { client } = open();
    class Service {
      get db() {
        return client;
      }
    }
    await expect(startReplaced(transactions('CLIENT'), new Service())).rejects.toThrow("{ field: 'db' }");
  });

  it('stops if two modules make a client each for the token', async () => {
    const startWith = (one: unknown, other: unknown) =>
      startWithOrm(
        { transactions: transactions('CLIENT') },
        { imports: [{ module: class Orders {}, providers: [provide(one)] }], providers: [provide(other)] },
      );
    const { client } = open();
    await expect(startWith(client, open().client)).rejects.toThrow(
      /several clients.*Orders.*@Global\(\)\n@Module\(\{ providers: \[\{ provide: 'CLIENT', … \}\], exports: \['CLIENT'\]/s,
    );
    closing((await startWith(client, client)).module);
  });

  it('stops beside nestjs-cls on the same client', async () => {
    const module = await compileWithHost(open(), { transactions: transactions('CLIENT') });
    await expect(module.init()).rejects.toThrow('Use clsTransactions() instead');
  });

  it('stops at the name of a data source without a client', () =>
    expect(start(transactions('CLIENT'), provide(open().client), Reports)).rejects.toThrow(
      '{ dataSources: { reports:',
    ));

  it.each([
    [undefined, {}, 'circular import'],
    [{}, {}, 'takes the injection token'],
    ['CLIENT', { field: () => 1 }, 'name of a property'],
    ['CLIENT', { feild: 'db' }, 'feild'],
    ['CLIENT', { onBegin: 'SET ROLE app' }, 'onBegin must be a function'],
    ['CLIENT', { dataSources: { a: { token: 'A', onBegin: 1 } } }, 'dataSources.a: onBegin must be'],
    ['CLIENT', { dataSources: ['A'] }, 'must be an object'],
    ['CLIENT', { dataSources: { no: 'A' } }, 'count as a switch'],
  ])('refuses the arguments %p and %p', (token, options, message) => {
    expect(() => transactions(token as never, options as never)).toThrow(message);
  });

  it('finds a client that onModuleInit makes, and one that replaces it', async () => {
    const [first, second] = [open(), open()];
    const service = { db: undefined as unknown, onModuleInit: () => void (service.db = first.client) };
    const shop = (await start(transactions('CLIENT', { field: 'db' }), provide(service), Shop)).get(Shop);
    expect(await afterFailed(shop, () => first.count(service.db))).toBe(0);
    service.db = second.client;
    expect(await afterFailed(shop, () => second.count(service.db))).toBe(0);
  });

  it('gives a named transaction only its own client', async () => {
    const [main, other] = [open(), open()];
    const both = transactions('CLIENT', { dataSources: { reports: { token: 'REPORTS', field: 'db' } } });
    const reports = (
      await start(both, provide(main.client), provide({ db: other.client }, 'REPORTS'), Reports)
    ).get(Reports);
    expect(await afterFailed(reports, () => other.count(other.client))).toBe(0);
    expect(await afterFailed(reports, () => main.count(main.client))).toBe(1);
  });

  it('accepts a mock only under replaceLocks', async () => {
    for (const mock of [{ $transaction: jest.fn(), transaction: jest.fn() }, deepMock()]) {
      for (const options of [{}, { field: 'db' }])
        expect(
          await (await startReplaced(transactions('CLIENT', options), mock)).run(() => Promise.resolve(7)),
        ).toBe(7);
      await expect(start(transactions('CLIENT'), provide(mock))).rejects.toThrow('use replaceLocks()');
    }
  });

  it('keeps the transactions of a real client under replaceLocks', async () => {
    const layer = open();
    expect(
      await afterFailed(await startReplaced(transactions('CLIENT'), layer.client), () =>
        layer.count(layer.client),
      ),
    ).toBe(0);
  });

  it('accepts SQLite only under replaceLocks, with a warning', async () => {
    const client =
      name === 'Prisma'
        ? Object.assign(open().client as object, { _activeProvider: 'sqlite' })
        : drizzleSqlite(new (await (initSqlJs as () => Promise<{ Database: new () => never }>)()).Database());
    await expect(start(transactions('CLIENT'), provide(client))).rejects.toThrow('SQLite has no row locks');
    expect(await (await startReplaced(transactions('CLIENT'), client)).run(() => Promise.resolve(7))).toBe(7);
    expect(printed().match(/run without a transaction/g)).toHaveLength(1);
  });
});

it('stops the start of Drizzle without a pool', () =>
  expect(
    start(drizzleTransactions('CLIENT'), provide(drizzle({ client: new Client(bench.server.url) }))),
  ).rejects.toThrow('on a pool'));

it('advises no session of Drizzle as the field', async () => {
  const copy = { ...(closing(DATA_LAYERS.Drizzle(bench.server.url)).client as object) };
  await expect(start(drizzleTransactions('CLIENT'), provide(copy))).rejects.toThrow(
    "name that field: { field: 'client' }",
  );
});

it('starts with Drizzle 0.33, whose transactional calls name the version', async () => {
  const pool = new Pool({ connectionString: bench.server.url });
  closing({ close: () => pool.end() });
  const app = await start(drizzleTransactions('CLIENT'), provide(drizzle033(pool)), Shop);
  await expect(app.get(Shop).run(() => Promise.resolve())).rejects.toThrow('needs Drizzle 0.34 or later');
  expect(await app.get(LockService).run('stock', () => 7)).toBe(7);
});

describe('another client of Prisma among the providers', () => {
  const open = () => closing(DATA_LAYERS.Prisma(bench.server.url)).client as PrismaClient;
  async function refusalOf(options: Parameters<typeof prismaTransactions>[1], ...providers: Provider[]) {
    return startWithOrm({ transactions: prismaTransactions('CLIENT', options) }, { providers }).then(
      (app) => (closing(app.module), []),
      ({ message }: Error) => [message],
    );
  }

  it('stops the start, also in its extended form', async () => {
    const others = [provide(open(), 'PRODUCTS'), provide(open().$extends({}), 'ORDERS')];
    expect(await refusalOf({}, provide(open()), ...others)).toEqual([
      expect.stringMatching(/providers: PRODUCTS, ORDERS\..*name it in dataSources/),
    ]);
  });

  it('is found in the field that the options name', async () => {
    const providers = [provide({ db: open() }), provide({ db: open() }, 'PRODUCTS')];
    expect(await refusalOf({ field: 'db' }, ...providers)).toEqual([expect.stringContaining('PRODUCTS.db')]);
  });

  it('is not looked for behind a getter', async () => {
    const get = jest.fn();
    const other = provide(Object.defineProperty({}, 'db', { get }), 'OTHER');
    await refusalOf({ field: 'db' }, provide({ db: open() }), other);
    expect(get).not.toHaveBeenCalled();
  });

  it('is allowed if it is named, or extends a named one', async () => {
    const [main, reports] = [open(), open()];
    const providers = [
      provide(main.$extends({})),
      provide(main, 'PLAIN'),
      provide(reports, 'REPORTS'),
      provide(reports.$extends({}), 'EXTENDED'),
    ];
    expect(await refusalOf({ dataSources: { reports: 'REPORTS' } }, ...providers)).toEqual([]);
  });

  it('is told from mocks, empty values and proxies that throw', async () => {
    const strict = new Proxy(
      {},
      {
        has(_target, name) {
          if (name === '$transaction') throw new Error('outside a request');
          return false;
        },
      },
    );
    const ofRequest = new Proxy(open(), {
      get(_client, name) {
        if (name === '_originalClient') throw new Error('outside a request');
      },
    });
    const others = [deepMock(), { $transaction: jest.fn() }, null, 'text', strict, ofRequest];
    const providers = others.map((each, index) => provide(each, `OTHER_${index}`));
    expect(await refusalOf({}, provide(open()), ...providers)).toEqual([]);
  });
});

it('keeps its client while the field shows a tx of Drizzle', async () => {
  const layer = closing(DATA_LAYERS.Drizzle(bench.server.url));
  const service = { db: layer.client };
  const shop = (await start(drizzleTransactions('CLIENT', { field: 'db' }), provide(service), Shop)).get(
    Shop,
  );
  await (layer.client as ReturnType<typeof drizzle>).transaction((tx) => {
    service.db = tx;
    return shop.run(() => layer.count(tx));
  });
  expect(await quantityOf(bench)).toBe(1);
});

it('names the search_path that works for Prisma in another schema', async () => {
  const startWith = (options?: string) => {
    const client = new PrismaClient({
      adapter: new PrismaPg({ connectionString: bench.server.url, options }, { schema: 'shop' }),
    });
    closing({ close: () => client.$disconnect() });
    return start(prismaTransactions('CLIENT'), provide(client), Shop);
  };
  await bench.dataSource.query('CREATE SCHEMA shop; ALTER TABLE distributed_lock SET SCHEMA shop');
  closing({ close: () => bench.dataSource.query('ALTER TABLE shop.distributed_lock SET SCHEMA public') });
  await expect(startWith()).rejects.toThrow("options: '-c search_path=shop,public'");
  await (await startWith('-c search_path=shop,public')).get(Shop).run(() => Promise.resolve());
  expect(await bench.dataSource.query('SELECT name FROM shop.distributed_lock')).toEqual([{ name: 'stock' }]);
});

it('warns of a pool that calls fill, with each client', async () => {
  const open = (name: keyof typeof DATA_LAYERS) => closing(DATA_LAYERS[name](bench.server.url));
  const withCls = async (name: keyof typeof DATA_LAYERS) =>
    closing(await (await compileWithHost(open(name), { transactions: clsTransactions() })).init());
  const modules = [
    await start(prismaTransactions('CLIENT'), provide(open('Prisma').client)),
    await start(drizzleTransactions('CLIENT'), provide(open('Drizzle').client)),
    await withCls('Prisma'),
    await withCls('Kysely'),
  ];
  modules[0].useLogger(console);
  const end = gate();
  const calls = modules.flatMap((module, index) =>
    Array.from({ length: 10 }, (_, key) =>
      module.get(LockService).run(`key:${index}:${key}`, () => end.passed, { transaction: true }),
    ),
  );
  const warnings = () => printed().match(/10 of the pool's.*only slow.*a query on the client itself/g) ?? [];
  await eventually('all warnings', () => warnings().length >= modules.length).finally(() => end.open());
  await Promise.all(calls);
  expect(warnings()).toHaveLength(modules.length);
});
