/** TypeORM programs whose write a lock or a rollback would miss. Each is refused, and its harmless neighbours and its cures work. */
import { type DynamicModule, Logger, Module } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { getDataSourceToken, TypeOrmModule } from '@nestjs/typeorm';
import {
  afterCommit,
  type Lease,
  LockModule,
  type LockModuleOptions,
  memoryLock,
  outsideLocks,
} from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager, type QueryRunner } from 'typeorm';
import {
  addTransactionalDataSource,
  deleteDataSourceByName,
  initializeTransactionalContext,
  Propagation,
  runInTransaction,
  StorageDriver,
} from 'typeorm-transactional';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { fails, later } from '../contract/transactions/application-bench';
import { byHand, MethodsWithManager } from '../programs/applications';
import { eventually } from '../support/eventually';
import { type OrmApplication, startWithOrm } from '../support/orms/orm-application';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';
import { typeOf } from '../support/typeorm/lock-data-source';
import { Order, Stock } from '../support/typeorm/stock.entity';

initializeTransactionalContext({ storageDriver: StorageDriver.ASYNC_LOCAL_STORAGE });

type Work = (manager: EntityManager) => Promise<unknown>;

const REFUSED = 'LOCK_CONFIGURATION';

const SETUPS = {
  'a plain lock': (): LockModuleOptions => ({
    transactions: typeormTransactions(),
    defaults: { transaction: false },
  }),
  'transaction: true': (): LockModuleOptions => ({
    transactions: typeormTransactions(),
    defaults: { transaction: true, waitTime: 60_000 },
  }),
  'typeormLock()': (): LockModuleOptions => ({ strategy: typeormLock() }),
  'a mapped row': (): LockModuleOptions => ({ strategy: typeormLock({ resources: { stock: Stock } }) }),
};
type Setup = keyof typeof SETUPS;

const ALL: readonly Setup[] = ['a plain lock', 'transaction: true', 'typeormLock()'];
const TRANSACTIONAL: readonly Setup[] = ['transaction: true', 'typeormLock()'];

describeWithTwin('MariaDB', 'a write', (bench, isPostgres) => {
  let db: DataSource;
  let app: OrmApplication | undefined;

  async function start(setup: Setup, provide = (source: DataSource): unknown => source): Promise<void> {
    db = await bench.openDataSource();
    app = await startWithOrm(SETUPS[setup](), {
      providers: [MethodsWithManager, { provide: DataSource, useValue: provide(db) }],
    });
    jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  }

  beforeEach(async () => {
    for (const table of ['stock_order', 'stock', 'distributed_lock'])
      await bench.dataSource.query(`DELETE FROM ${table}`);
    await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 5 });
  });
  afterEach(async () => {
    await app?.module.close();
    app = undefined;
    deleteDataSourceByName('default');
    jest.restoreAllMocks();
  });

  const running = () => app as OrmApplication;
  const locked = (work: (lease: Lease) => Promise<unknown>, options = {}) =>
    running().locks.run('stock:1', work, options);
  const lockedWith = (manager: EntityManager, work: () => Promise<unknown>) =>
    running().module.get(MethodsWithManager).plain('stock:1', manager, work);
  const sell = async (manager = db.manager) => {
    const { quantity } = await manager.findOneByOrFail(Stock, { id: 1 });
    await manager.update(Stock, 1, { quantity: quantity - 1 });
  };
  const order = (manager = db.manager) => manager.insert(Order, { buyer: 'a' });
  const orderOfStock = (manager = db.manager) =>
    manager.query('INSERT INTO stock_order (buyer, ' + db.driver.escape('stockId') + ") VALUES ('a', 1)");

  /** How the work ends, the items that are left, and the number of orders. */
  async function after(work: Promise<unknown>): Promise<[string, number, number]> {
    const end = await outcome(work);
    const { manager } = bench.dataSource;
    return [end, (await manager.findOneByOrFail(Stock, { id: 1 })).quantity, await manager.count(Order)];
  }

  async function withRunner(work: (runner: QueryRunner) => Promise<unknown>): Promise<void> {
    const runner = db.createQueryRunner();
    await runner.connect();
    await work(runner).finally(() => runner.release());
  }

  /** Begins as a guard does: the async context of the begin is lost. */
  const byGuard = (work: Work) =>
    withRunner(async (runner) => {
      await Promise.resolve().then(() => runner.startTransaction('READ COMMITTED'));
      await work(runner.manager)
        .then(() => runner.commitTransaction())
        .catch((error: Error) => runner.rollbackTransaction().then(() => Promise.reject(error)));
    });

  describe.each([...ALL, 'a mapped row'] as const)('in a transaction that began unseen, with %s', (setup) => {
    beforeEach(() => start(setup));

    it('is refused, because the lock would end before the commit', async () => {
      expect(await after(byGuard((manager) => locked(() => sell(manager))))).toEqual([REFUSED, 5, 0]);
    });

    it('fails that transaction, although the refusal is caught', async () => {
      const work: Work = (manager) => order(manager).then(() => outcome(locked(() => sell(manager))));
      expect(await after(byGuard(work))).toEqual([REFUSED, 5, 0]);
    });

    if (setup !== 'a plain lock')
      it("fails the call's own transaction, although its method catches the refusal", async () => {
        const work: Work = (manager) => locked(() => sell().then(() => outcome(order(manager))));
        expect(await after(byGuard(work))).toEqual([REFUSED, 5, 0]);
      });

    it.each<[string, Work]>([
      ['the manager is an argument', (manager) => lockedWith(manager, () => sell(manager))],
      ['the lock is inside its transaction()', (m) => m.transaction(() => locked(() => sell(m)))],
      ['the method only reads there', (manager) => locked(() => manager.count(Order).then(() => sell()))],
    ])('is stored if %s', async (_how, work) => {
      expect(await after(byGuard((manager) => work(manager).then(() => order(manager))))).toEqual([
        'fine',
        4,
        1,
      ]);
    });

    it('is stored if the lock comes first, also if the begin is in outsideLocks()', async () => {
      const begunOutside = (runner: QueryRunner) =>
        outsideLocks(async () => runner.startTransaction())
          .then(() => order(runner.manager))
          .then(() => runner.commitTransaction());
      await locked(() => withRunner(begunOutside));
      expect(await after(locked(() => byGuard(sell)))).toEqual(['fine', 4, 1]);
    });

    it('is not taken for a SELECT of a function that only reads', async () => {
      expect(await outcome(byGuard((manager) => locked(() => manager.query("SELECT md5('a')"))))).toBe(
        'fine',
      );
    });
  });

  it.each<[Setup, string, number]>([
    ['typeormLock()', REFUSED, 5],
    ['a plain lock', 'fine', 4],
  ])('in a transaction of another data source, with %s, ends as %s', async (setup, end, left) => {
    await start(setup);
    const other = await bench.openDataSource();
    expect(await after(other.transaction((manager) => locked(() => sell(manager))))).toEqual([end, left, 0]);
  });

  describe.each(TRANSACTIONAL)('after the end of its call, with %s', (setup) => {
    beforeEach(() => start(setup));

    it.each<[string, (work: Work) => Promise<unknown>]>([
      ['manager', (work) => db.transaction(work)],
      ['query runner', (work) => byHand(db, work)],
    ])("is refused through the %s of the method's transaction", async (_handle, inTransaction) => {
      let write!: () => Promise<string>;
      await locked(() => inTransaction(async (manager) => void (write = later(() => order(manager)))));
      expect([await write(), await db.manager.count(Order)]).toEqual([expect.stringContaining('Error'), 0]);
    });

    it('is stored through an injected repository', async () => {
      let write!: () => Promise<string>;
      await locked(() => db.transaction(async () => void (write = later(() => order()))));
      expect([await write(), await db.manager.count(Order)]).toEqual(['fine', 1]);
    });
  });

  describe.each(ALL)('of a repository after a sale in an own transaction, with %s', (setup) => {
    beforeEach(() => start(setup));

    const afterSale = (work: Work) =>
      db.transaction('READ COMMITTED', (manager) => locked(() => sell(manager)).then(() => work(manager)));

    it('is found again once it has joined', async () => {
      expect(await afterSale(() => orderOfStock().then(() => db.manager.count(Order)))).toBe(1);
    });

    it('never joins from a second transaction', async () => {
      const ended = await after(afterSale(() => db.transaction(orderOfStock).then(fails)));
      expect(ended).toEqual(isPostgres ? ['no', 5, 1] : [REFUSED, 5, 0]);
    });

    it('fails the outer transaction if a second one changes the locked table', async () => {
      const restock: Work = (second) => second.update(Stock, 1, { quantity: 9 });
      expect(await after(afterSale(() => outcome(db.transaction(restock))))).toEqual([REFUSED, 5, 0]);
    });

    it('is stored by that second transaction in afterCommit()', async () => {
      const done = gate();
      await afterSale(async () => afterCommit(() => db.transaction(orderOfStock).finally(done.open)));
      expect(await after(done.passed)).toEqual(['fine', 4, 1]);
    });
  });

  describe('that builds on a snapshot from before the lock', () => {
    const ORDERS = isPostgres ? 'SELECT count(*) AS n FROM stock_order' : 'SELECT orders() AS n';

    beforeAll(async () => {
      if (isPostgres) return;
      await bench.dataSource.query(
        'CREATE FUNCTION orders() RETURNS int READS SQL DATA RETURN (SELECT count(*) FROM stock_order)',
      );
    });

    const count = async (manager: EntityManager) =>
      Number((await manager.query<{ n: unknown }[]>(ORDERS))[0].n);

    /** Books the only seat, after another call has booked it since the first read. */
    const book = (level: 'READ COMMITTED' | 'REPEATABLE READ', read = count) =>
      db.transaction(level, async (manager) => {
        await manager.count(Order);
        await outsideLocks(() => running().locks.run('seat', () => order()));
        await running().locks.run('seat', async () => (await read(manager)) === 0 && order(manager));
      });

    it.each(['a plain lock', 'typeormLock()'] as const)('is refused at its read, with %s', async (setup) => {
      await start(setup);
      expect(await after(book('REPEATABLE READ'))).toEqual([REFUSED, 5, 1]);
    });

    it.each([
      ['a plain lock', 'READ COMMITTED, or take the lock before it begins.'],
      ['typeormLock()', 'READ COMMITTED.'],
    ] as const)('gets only advice that works, with %s', async (setup, advice) => {
      await start(setup);
      await expect(book('REPEATABLE READ')).rejects.toThrow(`Begin the transaction with ${advice}`);
    });

    it('is not stored if that refusal is caught', async () => {
      await start('a plain lock');
      const orZero = (manager: EntityManager) => count(manager).catch(() => 0);
      expect(await after(book('REPEATABLE READ', orZero))).toEqual([REFUSED, 5, 1]);
    });

    it.each(ALL)('sees the newest rows at READ COMMITTED, with %s', async (setup) => {
      await start(setup);
      expect(await after(book('READ COMMITTED'))).toEqual(['fine', 5, 1]);
    });

    it('is stored if the lock comes before the transaction', async () => {
      await start('a plain lock');
      const work: Work = (manager) => count(manager).then(() => order(manager));
      expect(await after(locked(() => db.transaction('REPEATABLE READ', work)))).toEqual(['fine', 5, 1]);
    });
  });

  describe('of a call without a transaction that has lost its lock', () => {
    beforeEach(() => start('a plain lock'));

    const lose = async (lease: Lease) => {
      await running().lose('stock:1');
      await eventually('the loss is known', () => lease.isLost);
    };

    const transactional = (work: () => Promise<unknown>) =>
      running().locks.run('other', work, { transaction: true });
    const sellAndThrow = () => {
      db.subscribers.push({ afterQuery: () => (db.subscribers.pop(), Promise.reject(new Error('thrown'))) });
      return db.manager.update(Stock, 1, { quantity: 4 });
    };

    it.each<[string, (lost: () => Promise<void>) => Promise<unknown>]>([
      ['is its first', (lost) => lost().then(() => sell())],
      ['follows a refusal that is caught', (lost) => lost().then(() => outcome(sell()).then(() => order()))],
      ['awaits its commit', (lost) => db.transaction((manager) => sell(manager).then(lost))],
      ['is in a nested transactional call', (lost) => lost().then(() => transactional(() => sell()))],
      [
        'follows a transactional call that was rolled back',
        (lost) =>
          outcome(transactional(() => sell().then(() => fails())))
            .then(lost)
            .then(() => sell()),
      ],
      [
        "follows a server's own function",
        (lost) =>
          db
            .query(`SELECT ${isPostgres ? 'txid_current' : 'UUID'}()`)
            .then(lost)
            .then(() => sell()),
      ],
      [
        'follows a transaction that has only read',
        (lost) =>
          db
            .transaction((manager) => manager.count(Stock))
            .then(lost)
            .then(() => sell()),
      ],
    ])('is refused if it %s', async (_when, work) => {
      expect(await after(locked((lease) => work(() => lose(lease))))).toEqual(['LOCK_LOST', 5, 0]);
    });

    it('leaves no transaction open after its refused COMMIT', async () => {
      await withRunner(async (runner) => {
        const work = async (lease: Lease) => {
          await runner.startTransaction();
          await order(runner.manager).then(() => lose(lease));
          await runner.commitTransaction();
        };
        expect([await outcome(locked(work)), await runner.manager.count(Order)]).toEqual(['LOCK_LOST', 0]);
      });
    });

    it.each<[string, () => Promise<unknown>]>([
      ['write', () => sell()],
      ['transaction', () => db.transaction(sell)],
      ['transactional call', () => transactional(() => sell())],
      ['write whose subscriber throws', () => outcome(sellAndThrow())],
    ])('is stored after an earlier %s, so that no work is cut in half', async (_what, first) => {
      const work = (lease: Lease) =>
        first()
          .then(() => lose(lease))
          .then(() => order());
      expect(await after(locked(work))).toEqual(['LOCK_LOST', 4, 1]);
    });

    it('is stored beside a transactional call that has written and still runs', async () => {
      const [written, goOn] = [gate(), gate()];
      const work = async (lease: Lease) => {
        const running = outcome(transactional(() => sell().then(() => (written.open(), goOn.passed))));
        await written.passed;
        await lose(lease);
        await order().finally(() => (goOn.open(), running));
      };
      const [end, , orders] = await after(locked(work));
      expect([end, orders]).toEqual(['LOCK_LOST', 1]);
    });

    it("is stored with whenLost: 'ignore', or in outsideLocks()", async () => {
      await locked((lease) => lose(lease).then(() => sell()), { whenLost: 'ignore' });
      const outside = locked((lease) => lose(lease).then(() => outsideLocks(() => order())));
      expect(await after(outside)).toEqual(['LOCK_LOST', 4, 1]);
    });

    it('may still tidy up its session', async () => {
      let end: string | undefined;
      const tidy = () => outcome(db.query(isPostgres ? 'RESET ROLE' : "SELECT RELEASE_LOCK('a')"));
      await outcome(locked(async (lease) => (end = await lose(lease).then(tidy))));
      expect(end).toBe('fine');
    });
  });

  describe('of a transactional call in an own transaction that has lost its lock', () => {
    beforeEach(() => start('transaction: true'));

    const lose = (lease: Lease) =>
      running()
        .lose('stock:1')
        .then(() => eventually('the loss is known', () => lease.isLost));

    it('may be followed by a read, which ends', async () => {
      const work = (lease: Lease) => lose(lease).then(() => db.manager.count(Order));
      expect(await after(db.transaction(() => locked(work)))).toEqual(['LOCK_LOST', 5, 0]);
    });

    it('is not continued by a second call that gets the same manager', async () => {
      const work: Work = async (manager) => {
        await outcome(manager.transaction(() => locked((lease) => sell().then(() => lose(lease)))));
        await lockedWith(manager, () => order());
      };
      expect(await after(byGuard(work))).toEqual(['LOCK_LOST', 5, 0]);
    });

    it('lets a call use that runner again after its rollback', async () => {
      await withRunner(async ({ manager }) => {
        await outcome(manager.transaction(() => locked(lose)));
        expect(await after(lockedWith(manager, () => order()))).toEqual(['fine', 5, 1]);
      });
    });
  });

  describe.each(TRANSACTIONAL)('through a runner that is older than the call, with %s', (setup) => {
    beforeEach(() => start(setup));

    it.each<[string, Work]>([
      ['insert()', (manager) => order(manager)],
      ['save()', (manager) => manager.save(Order, { buyer: 'a' })],
      ['a query whose error is caught', (manager) => outcome(order(manager))],
    ])('is refused for %s, and the call stores nothing', async (_how, write) => {
      const ended = withRunner(({ manager }) => locked(() => sell().then(() => write(manager))));
      expect(await after(ended)).toEqual([REFUSED, 5, 0]);
    });

    it('is refused beside a subscriber that hears of entities', async () => {
      db.subscribers.push({ afterLoad: () => undefined, beforeInsert: () => undefined });
      expect(await after(withRunner(({ manager }) => locked(() => order(manager))))).toEqual([REFUSED, 5, 0]);
    });

    it("is undone with the call inside that runner's transaction()", async () => {
      const ended = withRunner(({ manager }) =>
        manager.transaction(() => outcome(locked(() => order(manager).then(fails)))),
      );
      expect(await after(ended)).toEqual(['fine', 5, 0]);
    });

    it('is stored by a transaction that the method begins on that runner', async () => {
      const ended = withRunner((runner) =>
        locked(async () => {
          await runner.manager.transaction(sell);
          await runner.startTransaction();
          await runner.manager.save(Order, { buyer: 'a' });
          await runner.commitTransaction();
        }),
      );
      expect(await after(ended)).toEqual(['fine', 4, 1]);
    });

    it('outlives the rollback in outsideLocks()', async () => {
      const ended = withRunner(({ manager }) => locked(() => outsideLocks(() => order(manager)).then(fails)));
      expect(await after(ended)).toEqual(['no', 5, 1]);
    });

    it('may be a read, or a lock of its session', async () => {
      const lock = isPostgres ? 'SELECT pg_advisory_unlock_all()' : "SELECT RELEASE_LOCK('a')";
      const use = (manager: EntityManager) => manager.count(Order).then(() => manager.query(lock));
      const ended = withRunner(({ manager }) => locked(() => use(manager).then(() => sell())));
      expect(await after(ended)).toEqual(['fine', 4, 0]);
    });

    it("is stored if a subscriber passes on its event's manager", async () => {
      db.subscribers.push({ afterInsert: ({ manager }) => lockedWith(manager, () => sell(manager)) });
      expect(await after(order())).toEqual(['fine', 4, 1]);
    });

    it("is stored if a hook of a commit passes on its event's manager", async () => {
      let isDue = true;
      db.subscribers.push({
        async afterTransactionCommit({ manager }) {
          if (!isDue) return;
          isDue = false;
          await lockedWith(manager, () => sell(manager));
        },
      });
      expect(await after(db.transaction(() => order()))).toEqual(['fine', 4, 1]);
    });
  });

  it('of a repository is refused if Nest provides a copy of its data source', async () => {
    await start('typeormLock()', (source) => Object.create(source));
    for (const write of [() => order(), () => db.manager.save(Order, { buyer: 'a' })])
      expect(await after(locked(() => write().then(fails)))).toEqual([REFUSED, 5, 0]);
  });

  describe.each(TRANSACTIONAL)('inside @Transactional() in a call with %s', (setup) => {
    beforeEach(() => start(setup, addTransactionalDataSource));

    const inCall = (work: () => Promise<unknown>) => locked(() => runInTransaction(() => sell().then(work)));
    const anew = (work: () => Promise<unknown>, propagation = Propagation.REQUIRES_NEW) =>
      runInTransaction(work, { propagation });

    it.each([Propagation.REQUIRES_NEW, Propagation.NESTED])(
      'is refused with %s, also if the error is caught',
      async (propagation) => {
        expect(await after(inCall(() => outcome(anew(() => order(), propagation))))).toEqual([REFUSED, 5, 0]);
      },
    );

    it('outlives the rollback with REQUIRES_NEW in outsideLocks()', async () => {
      const audit = () => outsideLocks(() => anew(() => order()));
      expect(await after(inCall(() => audit().then(fails)))).toEqual(['no', 5, 1]);
    });

    it.each<[string, () => Promise<unknown>]>([
      ['a second @Transactional()', () => runInTransaction(() => order())],
      ['dataSource.transaction()', () => db.transaction(order)],
      ['dataSource.manager.transaction()', () => db.manager.transaction(order)],
      [
        'a REQUIRES_NEW that sets a tenant',
        () =>
          anew(() =>
            db.manager.query(isPostgres ? "SELECT set_config('app.tenant', 'b', true)" : "SET @tenant = 'b'"),
          ).then(() => order()),
      ],
      ['a REQUIRES_NEW that only reads', () => anew(() => db.manager.count(Stock)).then(() => order())],
    ])('is stored beside %s', async (_what, work) => {
      expect(await after(inCall(work))).toEqual(['fine', 4, 1]);
    });

    it('is stored by two of them side by side', async () => {
      const both = () => Promise.all([1, 2].map(() => runInTransaction(() => order())));
      expect(await after(locked(both))).toEqual(['fine', 5, 2]);
    });
  });

  if (isPostgres)
    it("ends a locking read of the call's row on a second data source", async () => {
      await start('a mapped row');
      const second = await bench.openDataSource();
      const read: Work = (manager) =>
        manager.findOne(Stock, { where: { id: 1 }, lock: { mode: 'pessimistic_write' } });
      await expect(locked(() => second.transaction(read))).rejects.toThrow('wait for its own caller');
      expect(await outcome(locked(() => db.transaction(read)))).toBe('fine');
    });

  it('is prevented at the start if another copy of the package has patched TypeORM', async () => {
    await start('a plain lock');
    const peers = ['@nestjs/common', '@nestjs/core', 'typeorm'].map(
      (name) => [name, jest.requireActual<object>(name)] as const,
    );
    await jest.isolateModulesAsync(async () => {
      for (const [name, peer] of peers) jest.doMock(name, () => peer);
      const copy = await import('nestjs-distributed-lock/typeorm');
      const options = { ...SETUPS['a plain lock'](), transactions: copy.typeormTransactions() };
      const providers = [MethodsWithManager, { provide: DataSource, useValue: db }];
      await expect(startWithOrm(options, { providers })).rejects.toThrow(
        'the other copy has patched TypeORM',
      );
    });
  });

  describe('with two calls of TypeOrmModule.forRoot()', () => {
    async function startWithTwo(locks: LockModuleOptions, name?: string): Promise<string> {
      const { url } = bench.server;
      const forRoot = (more = {}): DynamicModule =>
        TypeOrmModule.forRoot({ type: typeOf(url), url, ...more });
      @Module({ imports: [forRoot({ name, poolSize: 3 })] })
      class Reports {}
      const module = await Test.createTestingModule({
        imports: [forRoot(), Reports, LockModule.forRoot({ strategy: memoryLock(), ...locks })],
      }).compile();
      const sources = [undefined, name].flatMap((each) =>
        module.get<DataSource>(getDataSourceToken(each), { each: true }),
      );
      const end = await outcome(module.init());
      await outcome(module.close());
      for (const source of sources) if (source.isInitialized) await source.destroy();
      return end;
    }

    it('is prevented at the start if both lack a name', async () => {
      expect(await startWithTwo({ strategy: typeormLock() })).toBe(REFUSED);
    });

    it('is possible if one has a name, or if no lock has a transaction', async () => {
      expect(await startWithTwo({ strategy: typeormLock() }, 'reports')).toBe('fine');
      expect(await startWithTwo({})).toBe('fine');
    });
  });
});
