import { AsyncLocalStorage } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger, Scope, type Provider } from '@nestjs/common';
import { afterCommit, DistributedLock, outsideLocks } from 'nestjs-distributed-lock';
import { lockTableMigration, sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { DataTypes, Sequelize, type Model, type ModelStatic, type Transaction } from 'sequelize';
import { memoryStorage, Umzug } from 'umzug';
import { eventually } from '../support/eventually';
import { startWithOrm, times, type OrmApplication } from '../support/orms/orm-application';
import { openSequelize } from '../support/orms/orms';
import { CONFLICT, describeWithTwin, orConflict, outcome } from '../support/typeorm/lock-bench';

class Office {
  @DistributedLock('seats')
  async book(_options: unknown, work: () => Promise<unknown>): Promise<void> {
    await work();
  }
}

it.each(['warn', false])('refuses hooks: %p', (hooks) => {
  expect(() => sequelizeTransactions({ hooks } as never)).toThrow("hooks must be 'accept', or left out");
});

describeWithTwin('MariaDB', 'sequelizeTransactions', (bench) => {
  let sequelize: Sequelize;
  let reports: Sequelize;
  let Seat: ModelStatic<Model<{ id: number }>>;
  let app: OrmApplication;

  const seats = async () =>
    (await bench.dataSource.query<{ id: number }[]>('SELECT id FROM seats ORDER BY id')).map(({ id }) => id);
  const add = (id: number, transaction?: Transaction | null) => Seat.create({ id }, { transaction });
  const addNext = async (transaction?: Transaction) =>
    add((await Seat.count({ transaction })) + 1, transaction);
  const locked = <T>(work: () => Promise<T> | T, key = 'seats') =>
    app.locks.run(key, () => work(), { transaction: true });
  const fails = () => Promise.reject(new Error('no'));

  beforeAll(async () => {
    [sequelize, reports] = [openSequelize(bench.server.url), openSequelize(bench.server.url)];
    Seat = sequelize.define(
      'seat',
      { id: { type: DataTypes.INTEGER, primaryKey: true } },
      { timestamps: false },
    );
    await bench.dataSource.query('CREATE TABLE seats (id int PRIMARY KEY)');
    const providers = [
      Office,
      { provide: Sequelize, useValue: sequelize },
      { provide: 'reportsConnection', useValue: reports },
    ];
    app = await startWithOrm(
      { transactions: sequelizeTransactions(), defaults: { transaction: false } },
      { providers },
    );
  });
  afterAll(() => app.module.close().then(() => Promise.all([sequelize.close(), reports.close()])));
  beforeEach(() => bench.dataSource.query('DELETE FROM seats'));

  it('undoes every kind of write with the call, and keeps that of outsideLocks()', async () => {
    const call = locked(async () => {
      await add(1, null);
      await Seat.findOrCreate({ where: { id: 2 } });
      await sequelize.transaction((transaction) => Seat.findOrCreate({ where: { id: 3 }, transaction }));
      await Seat.bulkCreate([{ id: 4 }]);
      const byHand = await sequelize.transaction();
      await add(5, byHand).then(() => byHand.commit());
      await outsideLocks(() => add(6));
      throw new Error(`saw ${await Seat.count()}`);
    });
    await expect(call).rejects.toThrow('saw 6');
    expect(await seats()).toEqual([6]);
  });

  it('makes a transaction by hand a savepoint, whose hooks wait for the real commit', async () => {
    const seen: unknown[] = [];
    await locked(async () => {
      for (const [id, end] of [
        [1, 'rollback'],
        [2, 'commit'],
      ] as const) {
        const transaction = await sequelize.transaction();
        transaction.afterCommit(async () => void seen.push([id, await seats()]));
        await add(id, transaction);
        await transaction[end]();
      }
      await sleep(20);
    });
    await eventually('the hook has run', () => seen.length > 0);
    expect(seen).toEqual([[2, [2]]]);
  });

  it.each([
    ['an argument', (transaction: Transaction) => transaction],
    ['an option', (transaction: Transaction) => ({ transaction })],
  ])(
    'keeps a lock until the commit of a transaction that is %s, also after a read there',
    async (_, pass) => {
      const ends = await times(10, async () => {
        const transaction = await sequelize.transaction();
        await Seat.count({ transaction });
        const booking = app.module.get(Office).book(pass(transaction), () => addNext(transaction));
        if ((await orConflict(booking)) === CONFLICT) return transaction.rollback().then(() => CONFLICT);
        await sleep(5);
        await transaction.commit();
      });
      const refused = bench.checksSnapshots ? ends.filter((end) => end === CONFLICT).length : 0;
      expect(await seats()).toHaveLength(Math.max(1, 10 - refused));
    },
  );

  it('refuses a write to a transaction by hand that the method has got another way', async () => {
    const transaction = await sequelize.transaction();
    const call = app.module.get(Office).book(undefined, () => add(1, transaction));
    await expect(call).rejects.toThrow('would release the lock before the commit');
    await expect(transaction.commit()).rejects.toThrow('would release the lock before the commit');
    expect(await seats()).toEqual([]);
  });

  it('refuses SERIALIZABLE where a lock makes the transaction a savepoint, and only there', async () => {
    const isolationLevel = 'SERIALIZABLE' as Transaction.ISOLATION_LEVELS;
    const plain = (work: () => Promise<unknown>) => app.module.get(Office).book(undefined, work);
    const strict = (transaction?: Transaction) =>
      sequelize.transaction({ isolationLevel, transaction }, (inner) => addNext(inner));
    const calls = [
      () => locked(() => sequelize.transaction({ isolationLevel })),
      () => sequelize.transaction(() => plain(() => strict())),
      () => sequelize.transaction((outer) => plain(() => strict(outer))),
      () => sequelize.transaction({ isolationLevel }, () => locked(() => strict())),
      () => plain(() => strict()),
    ];
    const outcomes = [];
    for (const call of calls) outcomes.push(await outcome(call()));
    expect(outcomes).toEqual(['LOCK_CONFIGURATION', 'LOCK_CONFIGURATION', 'fine', 'fine', 'fine']);
    expect(await seats()).toEqual([1, 2, 3]);
  });

  it('ties a lock to the transaction around findOrCreate(), whose hook passes its own', async () => {
    Seat.addHook('afterCreate', 'book', (seat, { transaction }) =>
      seat.get('id') === 1 ? app.module.get(Office).book(transaction, () => add(2)) : undefined,
    );
    const outer = sequelize.transaction(async (transaction) => {
      await Seat.findOrCreate({ where: { id: 1 }, transaction });
      throw new Error(`held: ${app.isHeld('seats')}`);
    });
    await expect(outer.finally(() => Seat.removeHook('afterCreate', 'book'))).rejects.toThrow('held: true');
    expect(await seats()).toEqual([]);
  });

  it('runs no hook for a row that was rolled back', async () => {
    const sent: unknown[] = [];
    Seat.addHook('afterCreate', 'send', (seat, { transaction }) =>
      transaction?.afterCommit(() => void sent.push(seat.get('id'))),
    );
    const caught = (work: Promise<unknown>) => work.catch(() => undefined);
    await caught(locked(() => Seat.findOrCreate({ where: { id: 1 } }).then(fails)));
    await sequelize.transaction(async (transaction) => {
      await caught(locked(() => add(2, transaction).then(fails)));
      await caught(
        locked(() => sequelize.transaction({ transaction }, (inner) => add(3, inner)).then(fails)),
      );
      await locked(() => Seat.findOrCreate({ where: { id: 4 } }));
    });
    Seat.removeHook('afterCreate', 'send');
    await eventually('the hook has run', () => sent.length > 0);
    expect([sent, await seats()]).toEqual([[4], [4]]);
  });

  it('runs findOrCreate() in a transaction by hand, and refuses its rollback after the commit', async () => {
    await locked(async () => {
      const transaction = await sequelize.transaction();
      await add(1, transaction);
      await Seat.findOrCreate({ where: { id: 2 }, transaction });
      await transaction.commit();
      await expect(transaction.rollback()).rejects.toThrow('has been finished');
    });
    expect(await seats()).toEqual([1, 2]);
  });

  it('leaves savepoints by hand to Sequelize while there is no lock', async () => {
    const transaction = await sequelize.transaction();
    await add(1, await sequelize.transaction({ transaction }));
    const second = await sequelize.transaction({ transaction });
    await add(2, second).then(() => second.rollback());
    await transaction.commit();
    expect(await seats()).toEqual([1]);
  });

  it('shows the end of a transaction at once, and rejects a query after its rollback', async () => {
    const kept = await sequelize.transaction();
    const ends: Promise<unknown>[] = [
      sequelize.query('INSERT INTO seats VALUES (1)', { transaction: kept }),
      kept.commit(),
    ];
    expect(kept).toMatchObject({ finished: 'commit' });
    await Promise.allSettled(ends);
    const undone = await sequelize.transaction();
    const early = sequelize.query('INSERT INTO seats VALUES (2)', { transaction: undone });
    const [, , late] = await Promise.allSettled([
      early,
      undone.rollback(),
      sequelize.query('INSERT INTO seats VALUES (3)', { transaction: undone }),
    ]);
    expect([late.status, await seats()]).toEqual(['rejected', [1]]);
  });

  it('starts beside a Sequelize that is made per request', async () => {
    class Tenant extends Sequelize {}
    const { module, warnings } = await startWithOrm(
      {},
      { providers: [Office, { provide: Tenant, useClass: Tenant, scope: Scope.REQUEST }] },
    );
    await module.close();
    expect(warnings).toEqual([]);
  });

  describe('with useCLS()', () => {
    const storage = new AsyncLocalStorage<Map<string, unknown>>();
    const namespace = {
      run: (work: () => void) => storage.run(new Map(storage.getStore()), work),
      bind: (work: unknown) => work,
      get: (name: string) => storage.getStore()?.get(name),
      set: (name: string, value: unknown) => storage.getStore()?.set(name, value),
    };

    beforeAll(() => void Sequelize.useCLS(namespace));
    afterAll(() => void Reflect.deleteProperty(Sequelize, '_cls'));

    describe("and a model's hook", () => {
      const REFUSAL = 'hooks may get no options.transaction';
      let own: Sequelize;
      let Own: typeof Seat;
      let started: OrmApplication;

      beforeEach(() => {
        own = openSequelize(bench.server.url);
        Own = own.define(
          'seat',
          { id: { type: DataTypes.INTEGER, primaryKey: true } },
          { timestamps: false },
        );
      });
      afterEach(() => started.module.close().then(() => own.close()));

      async function start(hooks?: string, ...more: Provider[]) {
        const providers = [{ provide: Sequelize, useValue: own }, ...more];
        started = await startWithOrm({ transactions: sequelizeTransactions({ hooks }) }, { providers });
      }
      const create = (id: number, after = () => Promise.resolve()) =>
        started.locks.run(randomUUID(), () => Own.create({ id }).then(after), { transaction: true });

      it.each<[string, () => unknown]>([
        ['afterSave', () => Own.addHook('afterSave', () => undefined)],
        ['afterBulkDestroy of the instance', () => own.addHook('afterBulkDestroy', () => undefined)],
      ])('refuses the start of a transactional method, with %s', async (_, addHook) => {
        class Seats {
          @DistributedLock('seat', { transaction: true })
          async book(): Promise<void> {}
        }
        addHook();
        await expect(start(undefined, Seats)).rejects.toThrow(REFUSAL);
        await start();
        expect(await started.locks.run('seat', () => 'ran')).toBe('ran');
      });

      it('refuses the calls after a hook that was added later', async () => {
        await start();
        Own.addHook('afterCreate', () => undefined);
        for (const id of [1, 2]) await expect(create(id)).rejects.toThrow(REFUSAL);
        expect(await seats()).toEqual([]);
      });

      it.each([
        ['beforeCreate', undefined],
        ['afterCreate', 'accept'],
        ['afterCreate', ' Accept '],
      ] as const)('runs a call beside %s, with hooks: %p', async (hook, hooks) => {
        Own.addHook(hook, () => undefined);
        await start(hooks).then(() => create(1));
        expect(await seats()).toEqual([1]);
      });

      it('announces only stored rows through the afterCommit() that the refusal names', async () => {
        const heard: unknown[] = [];
        Own.addHook('afterCreate', (seat) =>
          afterCommit(async () => heard.push([seat.get('id'), await seats()])),
        );
        await start('accept');
        await outcome(create(1, fails)).then(() => create(2));
        await eventually('a row is announced', () => heard.length > 0);
        expect(heard).toEqual([[2, [2]]]);
      });
    });

    it('keeps the queries of another instance and of outsideLocks() outside', async () => {
      await expect(
        locked(() =>
          reports
            .query('INSERT INTO seats VALUES (1)')
            .then(() => add(2))
            .then(fails),
        ),
      ).rejects.toThrow('no');
      await expect(
        sequelize.transaction(() => locked(() => outsideLocks(() => add(3))).then(fails)),
      ).rejects.toThrow('no');
      expect(await seats()).toEqual([1, 3]);
    });

    it('says once that a rollback would undo a write with transaction: null, and names a cure that works', async () => {
      using warn = jest.spyOn(Logger.prototype, 'warn');
      const audit = (id: number) => Seat.create({ id }, { transaction: null });
      const inFailingTransaction = (work: () => Promise<unknown>) =>
        expect(locked(() => sequelize.transaction(() => work().then(fails)))).rejects.toThrow('no');

      await locked(() => audit(1));
      await inFailingTransaction(() => Seat.findAll({ transaction: null }));
      await inFailingTransaction(() => outsideLocks(() => audit(2)));
      expect(warn).not.toHaveBeenCalled();
      for (const id of [3, 4]) await inFailingTransaction(() => audit(id));
      expect(await seats()).toEqual([1, 2]);
      expect(warn.mock.calls).toEqual([
        [expect.stringContaining('run has sent a write with transaction: null')],
      ]);
    });

    it('shows the code of a savepoint that savepoint', () =>
      sequelize.transaction((transaction) =>
        sequelize.transaction({ transaction }, async (inner) =>
          expect(namespace.get('transaction')).toBe(inner),
        ),
      ));
  });

  it('uses the connection that a call names, and leaves the other outside', async () => {
    const work = () =>
      reports
        .query('INSERT INTO seats VALUES (1)')
        .then(() => add(2))
        .then(fails);
    await expect(app.locks.run('seats', work, { transaction: 'reports' })).rejects.toThrow('no');
    expect(await seats()).toEqual([2]);
  });

  it('creates the lock table with Umzug and sequelize-cli, and keeps its tokens', async () => {
    await bench.dataSource.query('DROP TABLE distributed_lock');
    await expect(locked(() => add(1))).rejects.toThrow('distributed_lock');
    const context = sequelize.getQueryInterface();
    const umzug = new Umzug({
      migrations: [lockTableMigration],
      context,
      storage: memoryStorage(),
      logger: undefined,
    });
    await umzug.up();
    await locked(() => add(1));
    await umzug.down();
    await lockTableMigration.up(context);
    expect(await bench.dataSource.query('SELECT name FROM distributed_lock')).toEqual([{ name: 'seats' }]);
  });
});
