/** Applications also use the handle of a transaction itself, which is one of Knex in MikroORM 6, and one of Kysely in 7. */
import { EntitySchema, MikroORM, RequestContext, Utils } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import type { Knex } from 'knex';
import type { ControlledTransaction } from 'kysely';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { createStock, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions } from '../support/orms/orms';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';

/** MikroORM leaves a missing id to the database. */
const StockSchema = new EntitySchema<{ id: number; quantity: number }>({
  name: 'Stock',
  tableName: 'Stock',
  properties: { id: { type: 'integer', primary: true }, quantity: { type: 'integer' } },
});

describeOnDatabases(`the handles of MikroORM ${Utils.getORMVersion()}`, (bench, isPostgres) => {
  let orm: MikroORM;
  let em: EntityManager;
  let app: OrmApplication;

  const row = (id: number) => ({ id, quantity: 0 });
  const add = (id: number) => em.insert(StockSchema, row(id));
  const added = async () =>
    (await em.fork().find(StockSchema, { id: { $gt: 1 } })).map(({ id }) => id).sort();
  const fails = () => Promise.reject(new Error('no'));
  const lockless = (work: () => Promise<unknown>) => em.transactional(work);
  const locked = (work: () => Promise<unknown>) => app.locks.run('stock', work, { transaction: true });
  const places = [
    { place: 'without a lock', run: lockless },
    { place: 'in a call', run: locked },
  ];

  beforeAll(async () => {
    orm = await MikroORM.init(mikroOrmOptions(bench.server.url, { entities: [StockSchema] }));
    em = orm.em as EntityManager;
    app = await startWithOrm(
      { transactions: mikroOrmTransactions() },
      { providers: [{ provide: MikroORM, useValue: orm }] },
    );
  });
  afterAll(() => app.module.close().then(() => orm.close()));
  beforeEach(() => createStock(bench));

  it('are seen after a flush has failed before its own transaction', () =>
    RequestContext.create(em, async () => {
      em.getEventManager().registerSubscriber({ onFlush: jest.fn().mockImplementationOnce(fails) });
      em.create(StockSchema, row(2));
      await expect(em.flush()).rejects.toThrow('no');
      em.clear();
      await em.begin();
      await locked(() => add(3));
      const wasHeld = app.isHeld('stock');
      await em.rollback();
      expect([wasHeld, await added()]).toEqual([true, []]);
    }));

  if (Utils.getORMVersion().startsWith('6.')) {
    const knex = () => em.getTransactionContext<object>() as Knex.Transaction;

    it.each(places)('store a batchInsert() $place', async ({ run }) => {
      await run(() => knex().batchInsert('Stock', [row(2), row(3)]));
      expect(await added()).toEqual([2, 3]);
    });

    it.each(places)('run the callback of a savepoint, and undo it alone $place', async ({ run }) => {
      const result = await run(async () => {
        await add(2);
        return outcome(knex().transaction((inner) => inner('Stock').insert(row(3)).then(fails)));
      });
      expect([result, await added()]).toEqual(['no', [2]]);
    });

    if (isPostgres) {
      it('reject after a rollback that the flush before a call has caused', async () => {
        const ending = lockless(async () => {
          await add(2);
          // It lacks its id, for which the table has no default.
          em.create(StockSchema, { quantity: 0 });
          await outcome(locked(() => add(3)));
        });
        await expect(ending).rejects.toThrow('was rolled back at its COMMIT');
        expect(await added()).toEqual([]);
      });
    }

    it('reject with the error that rollback() was given', async () => {
      const work = () => add(2).then(() => knex().rollback(new Error('mine')));
      const outcomes = [await outcome(lockless(work)), await outcome(lockless(() => lockless(work)))];
      expect([outcomes, await added()]).toEqual([['mine', 'mine'], []]);
    });

    it('commit around a savepoint that was rolled back without an error', async () => {
      await lockless(() => add(2).then(() => lockless(() => add(3).then(() => knex().rollback()))));
      expect(await added()).toEqual([2]);
    });
  } else {
    type Tx = ControlledTransaction<{ Stock: ReturnType<typeof row> }>;
    const kysely = () => em.getTransactionContext<object>() as Tx;
    const insert = (tx: Pick<Tx, 'insertInto'>, id: number) =>
      tx.insertInto('Stock').values(row(id)).execute();

    it.each(places)('roll back to the savepoint that is named $place', async ({ run }) => {
      await run(async () => {
        const outer = await kysely().savepoint('a').execute();
        await insert(outer, 2);
        const inner = await outer.savepoint('b').execute();
        await insert(inner, 3);
        await inner.rollbackToSavepoint('a').execute();
        await add(4);
      });
      expect(await added()).toEqual([4]);
    });

    it.each(places)('release the savepoint that is named $place', async ({ run }) => {
      await run(async () => {
        const outer = await kysely().savepoint('a').execute();
        const inner = await outer.savepoint('b').execute();
        await insert(inner, 2);
        await inner.releaseSavepoint('a').execute();
      });
      expect(await added()).toEqual([2]);
    });

    it('roll back to one savepoint twice without a lock', async () => {
      await lockless(async () => {
        const tx = await kysely().savepoint('a').execute();
        for (const id of [2, 3]) await insert(tx, id).then(() => tx.rollbackToSavepoint('a').execute());
        await insert(tx, 4);
        await tx.releaseSavepoint('a').execute();
      });
      expect(await added()).toEqual([4]);
    });

    if (isPostgres) {
      it('roll back a savepoint whose release is refused', async () => {
        await lockless(() => add(2).then(() => outcome(lockless(() => outcome(add(1))))));
        expect(await added()).toEqual([2]);
      });
    } else {
      it('reject if the server has rolled back more than a savepoint', async () => {
        // It leaves the session as a deadlock does.
        const losesAll = () => em.execute('ROLLBACK WORK').then(fails);
        await expect(lockless(() => add(2).then(() => outcome(lockless(losesAll))))).rejects.toThrow(
          'Cannot commit',
        );
      });
    }
  }
});
