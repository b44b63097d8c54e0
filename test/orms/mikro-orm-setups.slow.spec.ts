/** The setups and calls in which MikroORM would lose a change, or use another tenant's context. */
import { MikroORM, RequestContext } from '@mikro-orm/core';
import { MikroOrmModule } from '@mikro-orm/nestjs';
import { Injectable, Scope, type Provider } from '@nestjs/common';
import { afterCommit, DistributedLock, outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { createStock, quantityOf, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions, StockSchema } from '../support/orms/orms';
import { sharedPostgres } from '../support/servers/shared-server';
import { LockBench } from '../support/typeorm/lock-bench';

@Injectable()
class Silent {
  @DistributedLock('stock')
  async sell(): Promise<void> {}
}

@Injectable()
class Shop {
  @DistributedLock('stock', { transaction: true })
  async run(work: () => unknown, _given?: unknown): Promise<unknown> {
    return await work();
  }
}

const bench = new LockBench();
let orm: MikroORM;
let app: OrmApplication | undefined;

beforeAll(() => bench.open(sharedPostgres));
beforeEach(async () => {
  await createStock(bench);
  orm = await MikroORM.init(mikroOrmOptions(bench.server.url));
});
afterEach(async () => {
  await app?.module.close();
  app = undefined;
  await orm.close();
});
afterAll(() => bench.close());

const start = async (options: LockModuleOptions, ...providers: Provider[]) =>
  (app = await startWithOrm(options, { providers: [{ provide: MikroORM, useValue: orm }, ...providers] }));
const startShop = async () => (await start({ transactions: mikroOrmTransactions() }, Shop)).module.get(Shop);
const request = <T>(work: () => Promise<T>) => RequestContext.create(orm.em, work);

describe.each([
  ['without', () => ({}), 'to the lock, and transactions: mikroOrmTransactions()'],
  ['with', () => ({ transactions: mikroOrmTransactions() }), 'Add transaction: true to the lock. '],
])('a lock that says nothing of its transaction, %s the data layer', (_, options, advice) => {
  it('stops the start', async () => {
    await expect(start(options(), Silent)).rejects.toThrow(/^Silent.sell can lose updates with MikroORM/);
  });

  it('is refused by LockService.run', async () => {
    const { locks } = await start(options());
    await expect(locks.run('stock', () => 'ran')).rejects.toThrow(advice);
    expect(await locks.run('stock', () => 'ran', { transaction: false })).toBe('ran');
  });

  it("takes the module's default", async () => {
    const { locks, warnings } = await start({ ...options(), defaults: { transaction: false } }, Silent);
    expect([await locks.run('stock', () => 'ran'), warnings]).toEqual(['ran', []]);
  });
});

it('refuses transactional calls beside a provider that is a fork', async () => {
  const [options, fork] = [
    { transactions: mikroOrmTransactions() },
    { provide: 'EM', useValue: orm.em.fork() },
  ];
  await expect(start(options, fork, Shop)).rejects.toThrow('A provider is a fork');
  const { locks } = await start(options, fork);
  await expect(locks.run('stock', () => 'ran', { transaction: true })).rejects.toThrow(
    'A provider is a fork',
  );
  expect(await locks.run('stock', () => 'ran', { transaction: false })).toBe('ran');
});

it.each([
  [Scope.DEFAULT, 'ran'],
  [Scope.REQUEST, expect.stringContaining('Remove scope')],
])('with the scope %s, answers a call without a request context with %p', async (scope, answer) => {
  const imports = [
    MikroOrmModule.forRoot({ ...mikroOrmOptions(bench.server.url), scope, registerRequestContext: false }),
  ];
  app = await startWithOrm({ transactions: mikroOrmTransactions() }, { imports, providers: [Shop] });
  const run = () =>
    app?.module
      .get(Shop)
      .run(() => 'ran')
      .catch(({ message }: Error) => message);
  const inContext = await RequestContext.create(app.module.get(MikroORM).em, run);
  expect([await run(), inContext]).toEqual([answer, 'ran']);
});

it('lets afterCommit() and outsideLocks() have a request context of their own', async () => {
  const shop = await startShop();
  const schema = () => RequestContext.create(orm.em, () => orm.em.schema, { schema: 'b' });
  const seen = await request(
    () =>
      new Promise(
        (resolve) =>
          void shop.run(() =>
            ((first) => afterCommit(() => resolve([first, schema()])))(outsideLocks(schema)),
          ),
      ),
  );
  expect(seen).toEqual(['b', 'b']);
});

describe.each<[string, (call: () => Promise<unknown>) => Promise<unknown>]>([
  ['after em.clear()', (call) => (orm.em.clear(), call())],
  ['in a new context', (call) => request(call)],
])('an entity that is passed %s', (_, around) => {
  it.each(['itself', 'in a list'])('must not be changed, %s', async (how) => {
    const shop = await startShop();
    await request(async () => {
      const stock = await orm.em.findOneOrFail(StockSchema, 1);
      const selling = around(() => shop.run(() => (stock.quantity += 1), how === 'itself' ? stock : [stock]));
      await expect(selling).rejects.toThrow("its caller's entity manager doesn't have it");
      await orm.em.flush();
      expect([stock.quantity, await quantityOf(bench)]).toEqual([0, 0]);
    });
  });

  it('can be read, and changed after the call', async () => {
    const shop = await startShop();
    await request(async () => {
      const stock = await orm.em.findOneOrFail(StockSchema, 1);
      const sell = async () => ((await orm.em.findOneOrFail(StockSchema, stock.id)).quantity += 1);
      await around(() => shop.run(sell, stock));
      stock.quantity = 5;
      await Promise.resolve();
      expect([stock.quantity, await quantityOf(bench)]).toEqual([5, 1]);
    });
  });
});
