/**
 * With `innodb_snapshot_isolation`, the default since MariaDB 11.6.2, the server rolls back a transaction that locks a row which is
 * newer than its snapshot. The row of a free lock is no such conflict. The application's own rows are.
 */
import { randomUUID } from 'node:crypto';
import { Module } from '@nestjs/common';
import { ClsPluginTransactional, TransactionHost } from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { currentLease, outsideLocks, type LockOptions } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { clientOf } from '../../libs/lock/src/data-layers/known-clients';
import { rowsOf } from '../../libs/lock/src/sql/response-rows';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { startMariadb } from '../support/servers/mariadb-server';
import { CONFLICT, LockBench, orConflict, outcome } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

type Query = (sql: string) => Promise<unknown>;

interface Shop {
  readonly app: OrmApplication;
  /** The application's own transaction, at the default level. */
  transaction(work: (query: Query) => Promise<unknown>): Promise<unknown>;
  close(): Promise<unknown>;
}

const bench = new LockBench();
let lastId = 0;

beforeAll(async () => {
  await bench.open(() => startMariadb({ args: ['--innodb-snapshot-isolation=ON'] }));
  await bench.dataSource.query('CREATE TABLE audit (n int)');
  await bench.dataSource.query(
    'CREATE TRIGGER counts BEFORE INSERT ON audit FOR EACH ROW BEGIN DECLARE n int; SELECT count(*) INTO n FROM stock; END',
  );
});
afterAll(() => bench.close());

async function withTypeorm(mode: string): Promise<Shop> {
  const source = await bench.openDataSource();
  if (mode.includes('subscriber')) source.subscribers.push({ afterQuery() {} });
  const options = mode.includes('fence')
    ? { transactions: typeormTransactions() }
    : { strategy: typeormLock(mode.includes('row') ? { resources: { stock: Stock } } : {}) };
  const app = await startWithOrm(options, { providers: [{ provide: DataSource, useValue: source }] });
  return {
    app,
    transaction: (work) => source.transaction((manager) => work((sql) => manager.query(sql))),
    close: () => bench.clear(),
  };
}

async function withCls(name: keyof typeof DATA_LAYERS): Promise<Shop> {
  const layer = DATA_LAYERS[name](bench.server.url);
  @Module({ providers: [{ provide: 'CLIENT', useValue: layer.client }], exports: ['CLIENT'] })
  class ClientModule {}
  const plugin = new ClsPluginTransactional({ imports: [ClientModule], adapter: layer.adapter });
  const app = await startWithOrm(
    { transactions: clsTransactions() },
    { imports: [ClsModule.forRoot({ plugins: [plugin] })] },
  );
  const host = app.module.get(TransactionHost);
  const query: Query = (sql) => clientOf(host.tx, undefined).query(host.tx, sql);
  return {
    app,
    transaction: (work) => host.withTransaction({ timeout: 60_000, maxWait: 60_000 }, () => work(query)),
    close: () => layer.close(),
  };
}

describe.each([
  ...['TypeORM, a fence', 'TypeORM, a key', 'TypeORM, a row', 'TypeORM, a row and a subscriber'].map(
    (name) => ({ name, open: () => withTypeorm(name) }),
  ),
  ...(['Prisma', 'Drizzle', 'Knex'] as const).map((name) => ({
    name: `${name}, a fence`,
    open: () => withCls(name),
  })),
])('a lock after a checked snapshot, with $name', ({ name, open }) => {
  let shop: Shop;
  let id: number;

  const sql: Query = (text) => outsideLocks(() => bench.dataSource.query(text));
  const quantity = async (query = sql) =>
    Number(rowsOf(await query(`SELECT quantity FROM stock WHERE id = ${id}`))[0]['quantity']);
  const add = (query: Query, amount: number) =>
    query(`UPDATE stock SET quantity = quantity + ${amount} WHERE id = ${id}`);
  const locked = <T>(work: () => T, options?: LockOptions) =>
    shop.app.locks.run(`stock:${id}`, work, { transaction: true, ...options });
  const otherCall = (options?: LockOptions) =>
    outsideLocks(() => locked(() => currentLease()?.token, options));
  const afterRead = (work: (query: Query) => Promise<unknown>) =>
    shop.transaction((query) => quantity(query).then(() => work(query)));

  beforeAll(async () => {
    await sql('DELETE FROM distributed_lock');
    shop = await open();
  });
  beforeEach(() => sql(`INSERT INTO stock VALUES (${(id = lastId += 1)}, '${randomUUID()}', 10)`));
  afterAll(() => shop.app.module.close().then(() => shop.close()));

  it('is granted for a key that was never used', async () => {
    await afterRead((query) => locked(() => add(query, -1)));
    expect(await quantity()).toBe(9);
  });

  it.each([{}, { whenBusy: 'skip' } as const])(
    'is granted after another holder, and keeps earlier writes, with %j',
    async (options) => {
      await otherCall();
      await afterRead(async (query) => {
        await query(`INSERT INTO stock_order (buyer) VALUES ('${id}')`);
        await otherCall();
        await locked(() => add(query, -1), options);
      });
      expect(await quantity()).toBe(9);
      expect(await sql(`SELECT 1 FROM stock_order WHERE buyer = '${id}'`)).toHaveLength(1);
    },
  );

  it('gets a higher token than a holder since the snapshot', async () => {
    await afterRead(async () => {
      const earlier = Number(await otherCall());
      expect(await locked(() => currentLease()?.token)).toBeGreaterThan(earlier);
    });
  });

  it.each(['in the call', 'after the call'])("leaves the server's check on %s", async (when) => {
    const sale = afterRead(async (query) => {
      await otherCall();
      await add(sql, 100);
      const overwrite = () => query(`UPDATE stock SET quantity = 9 WHERE id = ${id}`);
      await (when === 'in the call' ? locked(overwrite) : locked(() => undefined).then(overwrite));
    });
    expect(await orConflict(sale)).toBe(CONFLICT);
    expect(await quantity()).toBe(110);
  });

  if (name.includes('fence')) {
    it('is refused for a holder that was overtaken since the snapshot', async () => {
      await otherCall();
      const sale = afterRead(async (query) => {
        await sql(`UPDATE distributed_lock SET token = token + 3600000000 WHERE name = 'stock:${id}'`);
        await locked(() => add(query, -1));
      });
      await expect(sale).rejects.toMatchObject({ name: 'StaleLockError' });
      expect(await quantity()).toBe(10);
    });
  } else {
    it('is refused during a holdAtLeast that is newer than the snapshot', async () => {
      await afterRead(async (query) => {
        await otherCall({ holdAtLeast: '1h' });
        expect(await outcome(locked(() => add(query, -1), { waitTime: 0 }))).toBe('LOCK_BUSY');
        await add(query, 100);
      });
      expect(await quantity()).toBe(110);
    });
  }

  if (name.startsWith('TypeORM') && !name.includes('key')) {
    // The method's reads would get no locking clause.
    it.each(['throw', 'skip'] as const)(
      "fails with its transaction after a trigger's snapshot, with whenBusy: %s",
      async (whenBusy) => {
        await otherCall();
        const method = jest.fn();
        const sale = shop.transaction(async (query) => {
          await query('INSERT INTO audit VALUES (1)');
          await otherCall();
          await add(sql, 100);
          await locked(method, { whenBusy });
        });
        await expect(sale).rejects.toThrow(
          whenBusy === 'throw' || name.includes('fence') ? /snapshot.*READ COMMITTED/ : CONFLICT,
        );
        expect(method).not.toHaveBeenCalled();
        expect(await sql('SELECT n FROM audit')).toEqual([]);
      },
    );
  }
});
