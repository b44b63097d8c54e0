/** A method starts a `save()`, and throws without awaiting it. If that `save()` rejected, the process would end. */
import { setTimeout as sleep } from 'node:timers/promises';
import type { LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

describeWithTwin('MariaDB', 'the rollback after a throw', (bench) => {
  describe.each<[string, LockModuleOptions]>([
    ['typeormLock()', { strategy: typeormLock() }],
    ['a fenced transaction', { transactions: typeormTransactions() }],
  ])('under %s', (_, options) => {
    let app: OrmApplication;
    let saving: Promise<string> | undefined;

    const locked = (work: () => Promise<unknown>) => app.locks.run('stock:1', work, { transaction: true });
    const stored = () => bench.dataSource.manager.count(Stock);
    const saveAndThrow = () => {
      saving = outcome(bench.dataSource.manager.save(Stock, { id: 1, sku: 'tea', quantity: 0 }));
      return Promise.reject(new RangeError('declined'));
    };

    beforeEach(async () => {
      saving = undefined;
      await bench.dataSource.query('DELETE FROM distributed_lock');
      app = await startWithOrm(options, { providers: [{ provide: DataSource, useValue: bench.dataSource }] });
    });
    afterEach(() => (bench.dataSource.subscribers.splice(0), app.module.close()));

    it('waits for a save(), also while its subscriber sends no query', async () => {
      bench.dataSource.subscribers.push({ beforeInsert: () => sleep(30) });
      await expect(locked(saveAndThrow)).rejects.toThrow('declined');
      expect([await saving, await stored()]).toEqual(['fine', 0]);
    });

    it("waits for a repository's save() in a transaction that the method has begun", async () => {
      await locked(() => outcome(bench.dataSource.transaction(saveAndThrow)));
      expect([await saving, await stored()]).toEqual(['fine', 0]);
    });

    it.each([1, 2, 3])(
      'waits for a transaction() of %i queries, also if each response is there at the next tick',
      async (count) => {
        const queries = async (manager: EntityManager) => {
          for (let sent = 0; sent < count; sent += 1) await manager.query('SELECT 1');
        };
        // As on a busy machine, the server responds while this process is paused.
        const pause = () => {
          Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
          pausing = setImmediate(pause);
        };
        let pausing = setImmediate(pause);
        const beginAndThrow = () => {
          saving = outcome(bench.dataSource.transaction(queries));
          return Promise.reject(new RangeError('declined'));
        };
        await outcome(locked(beginAndThrow)).finally(() => clearImmediate(pausing));
        expect(await saving).toBe('fine');
      },
    );

    it('lets no read of a parallel branch into a savepoint whose query has failed', async () => {
      const failing = async () => {
        await bench.dataSource.manager.save(Stock, { id: 1, sku: 'tea', quantity: 0 });
        // The savepoint stays open while this save() is in its subscriber.
        const begun = Promise.withResolvers<void>();
        bench.dataSource.subscribers.push({ beforeInsert: () => (begun.resolve(), sleep(100)) });
        void outcome(bench.dataSource.manager.save(Stock, { id: 2, sku: 'cup', quantity: 0 }));
        await begun.promise;
        await bench.dataSource.query('SELECT missing').finally(failed.resolve);
      };
      const failed = Promise.withResolvers<void>();
      const read = () => failed.promise.then(() => bench.dataSource.query('SELECT 1'));
      await locked(() => Promise.all([outcome(locked(failing)), read()]));
      expect(await stored()).toBe(0);
    });
  });
});
