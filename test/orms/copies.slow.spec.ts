/** Applications derive objects from an ORM's, often to add a tenant. The library's patches must not make a copy act as its original. */
import { MikroORM, RequestContext } from '@mikro-orm/core';
import { TransactionHost } from '@nestjs-cls/transactional';
import { LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { Sequelize, type QueryOptions } from 'sequelize';
import { FencedMemory } from '../../libs/lock/src/testing/layer-contract/layer-bench';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS, type DataLayer } from '../support/cls/data-layers';
import { createStock, quantityOf, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions, openSequelize, StockSchema } from '../support/orms/orms';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedPostgres } from '../support/servers/shared-server';
import { LockBench } from '../support/typeorm/lock-bench';

type Copy = <T extends object>(original: T, changes?: object) => T;

const derive: Copy = (original, changes = {}) =>
  Object.create(original, Object.getOwnPropertyDescriptors(changes)) as never;
const COPIES: [string, Copy][] = [
  [
    'Object.assign()',
    (original, changes) =>
      Object.assign(Object.create(Reflect.getPrototypeOf(original)) as object, original, changes),
  ],
  ['Object.create()', derive],
  [
    'a proxy',
    (original, changes = {}) =>
      new Proxy(original, {
        get: (target, name, self): unknown =>
          Reflect.get(Object.hasOwn(changes, name) ? changes : target, name, self),
      }),
  ],
];

/** An instance of a subclass with these methods, whose constructor has called `Object.assign(this, original)`. */
const intoSubclass: Copy = (original, methods) =>
  Object.assign(derive(derive(original.constructor.prototype as object, methods)), original);

const bench = new LockBench();
const fails = () => Promise.reject(new Error('no'));

beforeAll(() => bench.open(sharedPostgres));
beforeEach(() => createStock(bench));
afterAll(() => bench.close());

describe('a copy of Sequelize', () => {
  const ADD = 'UPDATE "Stock" SET quantity = quantity + 1';
  let sequelize: Sequelize;
  let other: Sequelize;
  let app: OrmApplication;

  const locked = <T>(work: () => Promise<T>) => app.locks.run('stock', work, { transaction: true });
  const optionsWith = (more: object) => ({
    options: { ...(Reflect.get(sequelize, 'options') as object), ...more },
  });
  const show = async (on: Sequelize, name: string, options?: QueryOptions) =>
    (await on.query(`SELECT current_setting('${name}', true) AS value`, { ...options, plain: true }))?.[
      'value'
    ];

  beforeAll(async () => {
    sequelize = openSequelize(bench.server.url);
    other = openSequelize(bench.server.url, { dialectOptions: { application_name: 'other' } });
    app = await startWithOrm(
      { transactions: sequelizeTransactions() },
      { providers: [{ provide: Sequelize, useValue: sequelize }] },
    );
  });
  afterAll(() => app.module.close().then(() => Promise.all([sequelize.close(), other.close()])));

  describe.each<[string, Copy]>([
    ...COPIES,
    ['a subclass', (original, changes) => Object.assign(intoSubclass(original), changes)],
  ])('by %s', (_name, copyOf) => {
    it('keeps its options, and joins a locked call', async () => {
      const copy = copyOf(sequelize, optionsWith({ query: { replacements: { amount: 5 } } }));
      const add = () => copy.query('UPDATE "Stock" SET quantity = quantity + :amount');
      await add();
      await locked(add);
      await expect(
        locked(() =>
          add()
            .then(() => copy.transaction(add))
            .then(fails),
        ),
      ).rejects.toThrow(/^no$/);
      expect(await quantityOf(bench)).toBe(10);
    });

    it('begins its own transactions, which keep their locks', async () => {
      const copy = copyOf(sequelize, optionsWith({ isolationLevel: 'SERIALIZABLE' }));
      const seen = await copy.transaction(async (transaction) => {
        await app.locks.run('stock', () => undefined);
        return [await show(copy, 'transaction_isolation', { transaction }), app.isHeld('stock')];
      });
      expect(seen).toEqual(['serializable', true]);
    });

    it('stays on another pool, also inside a locked call', async () => {
      const copy = copyOf(sequelize, { connectionManager: other.connectionManager });
      const read = () => show(copy, 'application_name');
      expect([await read(), await locked(read)]).toEqual(['other', 'other']);
    });
  });

  it('keeps the query() of its subclass, which sets the tenant', async () => {
    const copy = intoSubclass(sequelize, {
      query(this: Sequelize, sql: string, options?: QueryOptions) {
        const send = Sequelize.prototype.query.bind(this);
        return this.transaction(async (transaction) => {
          await send("SET LOCAL app.tenant = 'a'", { transaction });
          return send(sql, { ...options, transaction });
        });
      },
    });
    const read = () => show(copy, 'app.tenant');
    await expect(locked(() => copy.query(ADD).then(fails))).rejects.toThrow(/^no$/);
    expect([await read(), await locked(read), await quantityOf(bench)]).toEqual(['a', 'a', 0]);
  });

  it.each(COPIES)(
    'refuses a query after the commit of a transaction that %s has copied',
    async (_name, copyOf) => {
      const transaction = copyOf(await sequelize.transaction());
      await sequelize.query(ADD, { transaction });
      await transaction.commit();
      await expect(sequelize.query(ADD, { transaction })).rejects.toThrow('commit has been called');
      expect(await quantityOf(bench)).toBe(1);
    },
  );
});

describe('a copy of an object of MikroORM', () => {
  let orm: MikroORM;
  let app: OrmApplication;

  class TenantCache {
    readonly tenant = 'none';
    get() {
      return this.tenant;
    }
    set() {
      return this.tenant;
    }
  }

  beforeAll(async () => {
    orm = await MikroORM.init(
      mikroOrmOptions(bench.server.url, { resultCache: { adapter: TenantCache as never } }),
    );
    app = await startWithOrm(
      { transactions: mikroOrmTransactions() },
      { providers: [{ provide: MikroORM, useValue: orm }] },
    );
  });
  afterAll(() => app.module.close().then(() => orm.close()));

  it.each(COPIES)('keeps the tenant of a result cache, by %s', (_name, copyOf) => {
    const copy = copyOf(orm.config.getResultCacheAdapter(), { tenant: 'a' });
    expect([copy.get('key'), copy.set('key', 1, '')]).toEqual(['a', 'a']);
  });

  it.each(COPIES)('begins on its own client if it is a connection, by %s', async (_name, copyOf) => {
    const refuse = () => {
      throw new Error('its own client');
    };
    const connection = orm.em.getConnection('write');
    const copy = copyOf(connection, { getKnex: refuse, getClient: refuse, ensureConnection: refuse });
    await expect(copy.begin().then((tx) => connection.rollback(tx))).rejects.toThrow('its own client');
  });

  it('keeps the begin() of a subclass of the connection', async () => {
    const begin = () => 'its own';
    expect(Reflect.get(intoSubclass(orm.em.getConnection('write'), { begin }), 'begin')).toBe(begin);
  });

  describe.each([[undefined], [['id'] as never]])('an entity with the fields %j', (fields) => {
    it.each(COPIES)('changes as it does without a call, by %s', async (_name, copyOf) => {
      const change = (call: () => Promise<unknown>) =>
        RequestContext.create(orm.em, async () => {
          const stock = (await orm.em.findOneOrFail(StockSchema, 1, { fields })) as { quantity?: number };
          await call();
          const copy = copyOf(stock);
          copy.quantity = 5;
          return [stock.quantity, copy.quantity];
        }).catch(String);
      expect(await change(() => app.locks.run('stock', () => undefined, { transaction: true }))).toEqual(
        await change(() => orm.em.transactional(() => undefined)),
      );
    });
  });
});

describe('a copy under nestjs-cls', () => {
  type Locked = <T>(work: (tx: never) => Promise<T>) => Promise<T>;

  async function withHost(layer: DataLayer, test: (host: TransactionHost, locked: Locked) => unknown) {
    const app = await compileWithHost(layer, {
      strategy: () => new FencedMemory(),
      transactions: clsTransactions(),
    });
    try {
      const host = (await app.init()).get<TransactionHost>(TransactionHost);
      await test(host, (work) =>
        app.get(LockService).run('stock', () => work(host.tx), { transaction: true }),
      );
    } finally {
      await app.close();
      await layer.close();
    }
  }

  it.each(COPIES)('keeps the client of a host and its adapter, by %s', (_name, copyOf) => {
    const options = {
      tenant: 'none',
      getFallbackInstance() {
        return this.tenant;
      },
      wrapWithTransaction(_options: unknown, work: () => Promise<unknown>, setTx: (tx: unknown) => void) {
        setTx(`tx of ${this.tenant}`);
        return work();
      },
    };
    return compileWithHost(
      { client: {}, adapter: { connection: {}, optionsFactory: () => options } },
      {},
    ).then(async (app) => {
      const host = (await app.init()).get<TransactionHost>(TransactionHost);
      const copy = copyOf(host, {
        _options: copyOf(Reflect.get(host, '_options') as object, { tenant: 'a' }),
      });
      const seen = [copy.tx, await copy.withTransaction(async () => copy.tx)];
      await app.close();
      expect(seen).toEqual(['a', 'tx of a']);
    });
  });

  it('keeps the methods of a subclass of the host', () =>
    withHost(DATA_LAYERS.Knex(bench.server.url), async (host) => {
      const copy = intoSubclass(host, { withTransaction: () => 'own', isTransactionActive: () => 'own' });
      expect([await copy.withTransaction(async () => 1), copy.isTransactionActive()]).toEqual(['own', 'own']);
    }));

  it.each(COPIES)(
    "keeps the session and dialect of Drizzle's tx, also in a savepoint, by %s",
    (_name, copyOf) => {
      interface Tx {
        session: object;
        dialect: object;
        execute(sql: string): Promise<unknown>;
        transaction<T>(work: (tx: Tx) => Promise<T>): Promise<T>;
      }
      return withHost(DATA_LAYERS.Drizzle(bench.server.url), (_host, locked) =>
        locked(async (tx: Tx) => {
          const logged: string[] = [];
          const logger = { logQuery: (sql: string) => logged.push(sql) };
          const [session, dialect] = [copyOf(tx.session, { logger }), copyOf(tx.dialect)];
          const copy = copyOf(tx, { session, dialect });
          await copy.execute('SELECT 1');
          const inner = await copy.transaction((each) => each.execute('SELECT 2').then(() => each.dialect));
          await tx.execute('SELECT 3');
          expect([logged.filter((sql) => sql.startsWith('SELECT')), inner === dialect]).toEqual([
            ['SELECT 1', 'SELECT 2'],
            true,
          ]);
        }),
      );
    },
  );

  it.each(COPIES)("is the this of a method that extends Prisma's model, by %s", (_name, copyOf) => {
    const layer = DATA_LAYERS.Prisma(bench.server.url);
    const stock = {
      tenantOf(this: { tenant?: string }) {
        return this.tenant;
      },
    };
    const client = (layer.client as PrismaClient).$extends({ model: { stock } });
    const read = async (tx: { stock: object }) =>
      (copyOf(tx.stock, { tenant: 'a' }) as typeof stock & { tenant: string }).tenantOf();
    return withHost({ ...layer, client }, async (_host, locked) => {
      expect([await client.$transaction(read), await locked(read)]).toEqual(['a', 'a']);
    });
  });
});
