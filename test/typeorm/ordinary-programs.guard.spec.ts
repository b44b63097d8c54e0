/** Programs that must end as they do in TypeORM alone: without a lock, and in a transactional call. */
import { Logger } from '@nestjs/common';
import { currentLease } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { Column, DataSource, Entity, ManyToOne, PrimaryColumn, type EntityManager } from 'typeorm';
import { fails, times } from '../contract/transactions/application-bench';
import { MethodsWithManager } from '../programs/applications';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';

@Entity('employee')
class Employee {
  @PrimaryColumn('int')
  id!: number;

  @Column('int', { nullable: true })
  managerId!: number | null;

  /** Only declared, because a field would hide TypeORM's getter. */
  declare manager: Promise<Employee>;
}
ManyToOne(() => Employee, { lazy: true })(Employee.prototype, 'manager');

describeWithTwin('MariaDB', 'TypeORM', (bench, isPostgres) => {
  let db: DataSource;
  let app: OrmApplication;

  beforeEach(async () => {
    await bench.dataSource.query('DROP TABLE IF EXISTS employee');
    db = await bench.openDataSource({ more: { entities: [Employee], synchronize: true } });
    app = await startWithOrm(
      { strategy: typeormLock() },
      { providers: [MethodsWithManager, { provide: DataSource, useValue: db }] },
    );
  });
  afterEach(() => {
    jest.restoreAllMocks();
    return app.module.close();
  });

  const add = (id: number, manager = db.manager) => manager.insert(Employee, { id });
  const ids = async () => (await db.manager.find(Employee, { order: { id: 'ASC' } })).map(({ id }) => id);
  const call = (work: () => Promise<unknown>, key = 'staff') => app.locks.run(key, () => work());

  it('keeps the column of a lazy relation named manager', async () => {
    await add(1);
    await db.transaction((outer) =>
      outer.transaction(async (inner) => {
        await inner.insert(Employee, { id: 2, managerId: 2 });
        const employee = await inner.findOneByOrFail(Employee, { id: 2 });
        inner.merge(Employee, employee, { managerId: 1 });
        // TypeORM keeps a running load of the relation in a property.
        await Promise.all(Object.values(employee));
        await inner.save(employee);
      }),
    );
    expect((await db.manager.findOneByOrFail(Employee, { id: 2 })).managerId).toBe(1);
  });

  it.each(['transaction', 'call'])(
    "undoes a runner's next %s after its start hook has thrown",
    async (next) => {
      const runner = db.createQueryRunner();
      const work = (manager?: EntityManager) => add(1, manager).then(fails);
      db.subscribers.push({
        beforeTransactionStart: jest.fn().mockRejectedValueOnce(new Error('No tenant')),
      });
      const first = await outcome(runner.manager.transaction(work));
      const second = await outcome(
        next === 'call'
          ? app.module.get(MethodsWithManager).plain('staff', runner.manager, work)
          : runner.manager.transaction(work),
      );
      await runner.release();
      expect([first, second, await ids()]).toEqual(['No tenant', 'no', []]);
    },
  );

  it('answers the queries that parallel helpers sent before their release', async () => {
    const helper = async (id: number) => {
      const runner = db.createQueryRunner();
      const early = outcome(runner.query(`INSERT INTO employee (id) VALUES (${id})`));
      await runner.release();
      return [await early, await outcome(runner.query('SELECT 1'))];
    };
    expect(await call(() => times(2, helper))).toEqual(
      Array(2).fill(['fine', expect.stringMatching(/already released/)]),
    );
    expect(await ids()).toEqual([0, 1]);
  });

  it('goes on after the rollback of a SAVEPOINT by hand', async () => {
    await call(async () => {
      for (const id of [1, 1, 2]) {
        await db.query('SAVEPOINT line');
        const ends = await Promise.all([outcome(add(id)), outcome(add(id + 10))]);
        await db.query(`${ends[0] === 'fine' ? 'RELEASE' : 'ROLLBACK TO'} SAVEPOINT line`);
      }
    });
    expect(await ids()).toEqual([1, 2, 11, 12]);
  });

  if (!isPostgres) return;

  it('goes on after such a rollback of half a save()', async () => {
    await call(async () => {
      await add(1);
      await db.query('SAVEPOINT line');
      await db.manager
        .save(Employee, [{ id: 2 }, { id: 1, managerId: 9 }])
        .catch(() => db.query('ROLLBACK TO line'));
    });
    expect(await ids()).toEqual([1]);
  });

  it.each<[string, string, () => Promise<unknown>]>([
    ['not caught', '23505', () => add(1)],
    ['caught', 'LOCK_LOST', () => outcome(add(1))],
    ['followed by a query', 'LOCK_LOST', () => add(1).catch(() => add(2))],
    ['followed by a nested call', 'LOCK_LOST', () => add(1).catch(() => call(() => add(2), 'inner'))],
    ['followed by a transaction', 'LOCK_LOST', () => add(1).catch(() => db.transaction(() => add(2)))],
  ])('fails without that rollback, if a duplicate is %s', async (_how, code, work) => {
    const ending = await outcome(
      call(() =>
        add(1)
          .then(() => db.query('SAVEPOINT line'))
          .then(work),
      ),
    );
    expect([ending, await ids()]).toEqual([code, []]);
  });

  it.each<[string, () => Promise<unknown>]>([
    ['was released', () => db.query('SAVEPOINT newer; RELEASE line')],
    ['is older than a nested lock', () => call(() => add(2), 'inner')],
  ])('loses the lock at a failed query, if that savepoint %s', async (_how, step) => {
    let isLost: boolean | undefined;
    const ending = call(async () => {
      const signal = currentLease()?.signal;
      await add(1)
        .then(() => db.query('SAVEPOINT line'))
        .then(step);
      await outcome(add(1));
      isLost = signal?.aborted;
    });
    expect([await outcome(ending), isLost]).toEqual(['LOCK_LOST', true]);
  });

  it("fails the same way in the application's transaction after a call", async () => {
    const ending = db.transaction(async (manager) => {
      await call(() => add(1));
      await manager.query('SAVEPOINT line');
      await add(1, manager).catch(() => manager.transaction((inner) => add(2, inner)));
    });
    expect([await outcome(ending), await ids()]).toEqual(['LOCK_LOST', []]);
  });

  it('commits and warns if a renewal runs when an open savepoint is dropped', async () => {
    const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    await app.module.get(MethodsWithManager).plain('staff', db.manager, async () => {
      await add(1);
      const runner = db.createQueryRunner();
      const client = (await runner.connect()) as { query(sql: string): Promise<unknown> };
      await runner.startTransaction();
      await runner.manager.findOneBy(Employee, { id: 1 });
      // The first renewal waits behind this, until the commit has waited its ten seconds.
      client.query('SELECT pg_sleep(11)').catch(() => undefined);
    });
    expect(await ids()).toEqual([1]);
    expect(warn).toHaveBeenCalledWith(
      expect.stringContaining('MethodsWithManager.plain has left a query runner open'),
    );
  });
});
