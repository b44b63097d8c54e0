import { AsyncLocalStorage } from 'node:async_hooks';
import { drizzleTransactions, type InjectedClientOptions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { rowsOf } from '../../libs/lock/src/sql/response-rows';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { INJECTED, injectedOn, type InjectedName } from '../support/orms/injected-clients';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

const tenant = new AsyncLocalStorage<string>();
const NO_TENANT = new Error('no tenant');
const cleanUps: (() => Promise<unknown>)[] = [];

describeOnDatabases('onBegin', (bench, isPostgres) => {
  beforeEach(() => createStock(bench));
  afterEach(async () => {
    jest.restoreAllMocks();
    for (const each of cleanUps.splice(0)) await each();
  });

  async function start(name: InjectedName, options: InjectedClientOptions) {
    const orm = INJECTED[name](bench.server.url);
    const transactions = (name.includes('Prisma') ? prismaTransactions : drizzleTransactions)(
      'CLIENT',
      options,
    );
    const app = await startWithOrm({ transactions }, { providers: [orm.provider] });
    cleanUps.push(() => app.module.close().then(() => orm.close()));
    const locked = <T>(work: () => T | PromiseLike<T>, key = 'stock', more = {}) =>
      app.locks.run(key, async () => await work(), { transaction: true, ...more });
    return { ...app, orm, locked };
  }

  describe.each(injectedOn(isPostgres))('with %s', (name) => {
    it('runs after the fence and before the method, in the caller’s context', async () => {
      const steps: string[] = [];
      const { orm, locked } = await start(name, {
        async onBegin(tx) {
          const fences = rowsOf(await orm.query('SELECT name FROM distributed_lock', tx));
          steps.push(`${tenant.getStore()} begins after ${fences.length} fence`);
        },
      });
      await Promise.all(['a', 'b'].map((each) => tenant.run(each, () => locked(() => steps.push(each)))));
      expect(steps).toEqual(['a begins after 1 fence', 'a', 'b begins after 1 fence', 'b']);
    });

    it('runs once, and not in the application’s own transactions', async () => {
      const onBegin = jest.fn();
      const { orm, locked } = await start(name, { onBegin });
      await locked(() => locked(() => orm.transaction(orm.count), 'other'));
      await locked(orm.count, 'stock', { transaction: false });
      await orm.transaction(() => locked(orm.count));
      expect([onBegin.mock.calls.length, await quantityOf(bench)]).toEqual([1, 3]);
    });

    it('belongs to its own data source', async () => {
      const [main, reports] = [jest.fn(), jest.fn()];
      const dataSources = { reports: { token: 'CLIENT', onBegin: reports }, plain: 'CLIENT' };
      const { locked } = await start(name, { onBegin: main, dataSources });
      for (const transaction of ['reports', 'plain']) await locked(() => undefined, 'stock', { transaction });
      expect([main.mock.calls.length, reports.mock.calls.length]).toEqual([0, 1]);
    });

    it('fails the call with its own error, and stores nothing', async () => {
      const method = jest.fn();
      const { orm, locked, isHeld } = await start(name, {
        onBegin: (tx) => orm.count(tx).then(() => Promise.reject(NO_TENANT)),
      });
      await expect(locked(method)).rejects.toBe(NO_TENANT);
      expect([method.mock.calls, await quantityOf(bench), isHeld('stock')]).toEqual([[], 0, false]);
    });

    it('counts towards holdAtMost', async () => {
      const [method, begun, slow] = [jest.fn(), gate(), gate()];
      const { locked, isHeld } = await start(name, { onBegin: () => (begun.open(), slow.passed) });
      const call = locked(method, 'stock', { holdAtMost: 1_000 }).catch((error: unknown) => error);
      await Promise.race([begun.passed, call]);
      await eventually('the lock is released', () => !isHeld('stock'));
      slow.open();
      expect([await call, method.mock.calls]).toMatchObject([{ code: 'LOCK_LOST' }, []]);
    });

    it.each(['its tx', 'the client'])('prepares a read after the rollback through %s', async (way) => {
      const [set, read] = isPostgres
        ? ["SELECT set_config('app.tenant', '$', true)", "SELECT current_setting('app.tenant', true) AS name"]
        : ["SET @tenant = '$'", 'SELECT (CAST(@tenant AS char(9))) AS name'];
      let count = 0;
      const { orm, locked } = await start(name, {
        onBegin: (tx) =>
          orm.query(set.replace('$', `${tenant.getStore()} ${++count}`), way === 'its tx' ? tx : undefined),
      });
      const ended = gate();
      let late: Promise<unknown> | undefined;
      const failing = () => {
        late = ended.passed.then(() => orm.query(read));
        throw NO_TENANT;
      };
      await expect(tenant.run('acme', () => locked(failing))).rejects.toBe(NO_TENANT);
      ended.open();
      expect(rowsOf(await late)).toEqual([{ name: 'acme 2' }]);
    });
  });

  if (!isPostgres) return;

  describe('and the extensions of Prisma', () => {
    const SET = "SELECT set_config('app.tenant', 'acme', true), set_config('role', 'of_tenant', true)";
    type Call = {
      args: unknown;
      query: (args: unknown) => never;
      __internalParams: { transaction?: object };
    };
    const extend = (prisma: PrismaClient, $allOperations: (call: Call) => unknown) =>
      prisma.$extends({ query: { $allOperations } } as never) as unknown as PrismaClient;
    const wrapped = async (prisma: PrismaClient, query: never) =>
      (await prisma.$transaction([prisma.$queryRawUnsafe(SET), query]))[1];
    const skipping = (prisma: PrismaClient) =>
      extend(prisma, ({ args, query, __internalParams: { transaction } }) =>
        transaction ? query(args) : wrapped(prisma, query(args)),
      );
    const usual = (prisma: PrismaClient) => extend(prisma, ({ args, query }) => wrapped(prisma, query(args)));
    const logging = (prisma: PrismaClient) => extend(prisma, ({ args, query }) => query(args));

    beforeAll(() => bench.dataSource.query('CREATE ROLE of_tenant'));
    const secure = () =>
      bench.dataSource.query(`INSERT INTO "Stock" VALUES (2, 0); GRANT ALL ON "Stock" TO of_tenant;
        ALTER TABLE "Stock" ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON "Stock" USING (id = 1 AND current_setting('app.tenant', true) = 'acme')`);

    async function twice(work: (prisma: PrismaClient) => Promise<unknown>, options = {}) {
      const { orm, locked } = await start('injected Prisma', options);
      const call = (key: string) =>
        locked(() => work(orm.client as PrismaClient), key).then(() => 'ran', String);
      return [await call('a'), await call('b')];
    }

    it.each<[string, (prisma: PrismaClient) => Promise<unknown>]>([
      ['a model’s query', (prisma) => skipping(prisma).stock.count()],
      ['a raw query', (prisma) => skipping(prisma).$queryRaw`SELECT 1`],
      [
        'a query after a $transaction() with a tenant',
        (prisma) =>
          usual(prisma)
            .stock.count()
            .then(() => skipping(prisma).stock.count()),
      ],
    ])('refuses each call in which an extension skips the tenant of %s', async (_, work) => {
      await secure();
      expect(await twice(work)).toEqual(Array(2).fill(expect.stringContaining('{ onBegin }')));
    });

    it.each<[string, (prisma: PrismaClient) => Promise<unknown>, object?]>([
      ['the usual extension', (prisma) => usual(prisma).stock.count(), {}],
      ['an extension for logs', (prisma) => logging(prisma).stock.count(), {}],
      [
        'a method that sets its tenant',
        (prisma) => prisma.$queryRawUnsafe(SET).then(() => skipping(prisma).stock.count()),
        {},
      ],
      [
        'a savepoint below the method’s tenant',
        async (prisma) => {
          await prisma.$queryRawUnsafe(SET);
          return prisma.$transaction(() => skipping(prisma).stock.count());
        },
        {},
      ],
      ['an empty onBegin', (prisma) => skipping(prisma).stock.count(), { onBegin: () => {} }],
    ])('runs %s', async (_, work, options) => {
      await secure();
      expect(await twice(work, options)).toEqual(['ran', 'ran']);
    });

    it('asks only once, and refuses nothing beside a secured table without a policy', async () => {
      const count = (prisma: PrismaClient) => skipping(prisma).stock.count();
      const { orm, locked } = await start('injected Prisma', {});
      await bench.dataSource.query('ALTER TABLE "Stock" ENABLE ROW LEVEL SECURITY');
      await locked(() => count(orm.client as PrismaClient));
      await secure();
      expect(await locked(() => count(orm.client as PrismaClient))).toBe(2);
    });

    it('keeps the tenant of a write that passes its extension during the commit', async () => {
      await secure();
      const { orm, locked } = await start('injected Prisma', { onBegin: (tx) => orm.query(SET, tx) });
      const [asked, committed] = [gate(), gate()];
      const slow = extend(skipping(orm.client as PrismaClient), async ({ args, query }) => {
        asked.open();
        await committed.passed;
        return query(args);
      });
      let late: Promise<unknown> | undefined;
      await locked(() => {
        late = slow.stock.updateMany({ data: { quantity: 7 } }).then();
        return asked.passed;
      });
      committed.open();
      expect([await late, await quantityOf(bench)]).toEqual([{ count: 1 }, 7]);
    });
  });
});
