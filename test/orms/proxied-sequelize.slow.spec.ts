/** The application's own proxies of a Sequelize instance. */
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { Sequelize, type TransactionOptions } from 'sequelize';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import { openSequelize } from '../support/orms/orms';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';

const bench = new LockBench();
let all: Sequelize[];

beforeAll(() => bench.open(anyPostgres).then(() => createStock(bench)));
beforeEach(() => void (all = [0, 1, 2].map(() => openSequelize(bench.server.url))));
afterEach(() => Promise.all(all.map((each) => each.close())));
afterAll(() => bench.close());

const start = (...values: [provide: string | typeof Sequelize, useValue: unknown][]) =>
  startWithOrm(
    { transactions: sequelizeTransactions() },
    { providers: values.map(([provide, useValue]) => ({ provide, useValue })) },
  );

const binding = (target: Sequelize, current = () => target) =>
  new Proxy(target, {
    get(_target, name) {
      const value: unknown = Reflect.get(current(), name);
      return typeof value === 'function' && name !== 'constructor'
        ? (value.bind(current()) as unknown)
        : value;
    },
  });

it.each([
  ['the instance', (instance: Sequelize) => instance],
  ['a proxy', (instance: Sequelize) => binding(instance)],
])("rolls back through %s, beside a tenant's proxy of it", async (_title, wrap) => {
  const [main, shared, oak] = all;
  let tenant = shared;
  const { locks, module } = await start(
    [Sequelize, main],
    ['TENANT', binding(shared, () => tenant)],
    ['sharedConnection', wrap(shared)],
  );
  tenant = oak;
  const work = () =>
    shared.query('UPDATE "Stock" SET quantity = 1').then(() => Promise.reject(new Error('no')));
  const end = await outcome(locks.run('stock:1', work, { transaction: 'shared' }));
  await module.close();
  expect([end, await quantityOf(bench)]).toEqual(['no', 0]);
});

it("begins through the proxy's own transaction()", async () => {
  const [main] = all;
  const native = main.transaction.bind(main);
  const begin = async (options: TransactionOptions) => {
    const transaction = await native(options);
    await main.query("SET LOCAL application_name = 'oak'", { transaction });
    return transaction;
  };
  const proxy = new Proxy(main, {
    get: (_main, name): unknown => (name === 'transaction' ? begin : Reflect.get(main, name)),
  });
  const { locks, module } = await start([Sequelize, proxy]);
  const rows = await locks.run('stock:2', () => main.query('SHOW application_name'), { transaction: true });
  await module.close();
  expect(rows).toEqual([{ application_name: 'oak' }]);
});

it("leaves a copy its own options, although the provider's methods are bound", async () => {
  const [main] = all;
  const { module } = await start([Sequelize, binding(main)]);
  const logging = jest.fn();
  const options = { ...(Reflect.get(main, 'options') as object), logging };
  await (Object.create(main, { options: { value: options } }) as Sequelize).query('SELECT 1');
  await module.close();
  expect(logging).toHaveBeenCalledTimes(1);
});
