/** A TypeORM transaction that is begun by hand inside a lock, and whose end meets the `query_timeout` of `pg`. */
import { Logger } from '@nestjs/common';
import { DataSource, type QueryRunner } from 'typeorm';
import { eventually } from '../../support/eventually';
import { brokenPromise, KEY, outcomeOf } from './promises';
import { describeSetUps } from './scene';
import { setupsOn } from './setups';
import { LIMITS } from './timeouts';

describeSetUps(
  'PostgreSQL',
  (scene) => {
    let id: number;
    let unblock: () => Promise<unknown>;

    beforeEach(async () => {
      id = scene.newId();
      unblock = await scene.blockQueries();
    });
    afterEach(() => unblock());

    async function timeOut(statement: Promise<unknown>) {
      await Promise.all([
        expect(statement).rejects.toThrow('Query read timeout'),
        eventually('it times out', () => scene.timeouts.expire(LIMITS.query_timeout)),
      ]);
    }

    /** Writes a row in a transaction of this depth, lets a query time out, and runs the rest. */
    async function afterSlowQuery(rest: (runner: QueryRunner) => Promise<unknown>, depth = 1) {
      const runner = scene.app.get(DataSource).createQueryRunner();
      scene.relay.watch();
      try {
        for (let level = 0; level < depth; level += 1) await runner.startTransaction();
        await runner.query(scene.insert(id));
        await timeOut(runner.query(scene.blockedQuery));
        await rest(runner);
      } finally {
        await runner.release();
      }
    }
    const locked = (...args: Parameters<typeof afterSlowQuery>) =>
      scene.shop.withoutTransaction(KEY, () => afterSlowQuery(...args));

    async function expectNothingStored() {
      await unblock();
      expect(await brokenPromise(scene, { id, outcome: Promise.resolve('not stored') })).toBeUndefined();
    }

    it.each(['rollbackTransaction', 'commitTransaction'] as const)(
      'stores nothing if %s() times out unsent',
      async (end) => {
        await locked((runner) => timeOut(runner[end]()));
        await expectNothingStored();
      },
    );

    it('fails the commit after a nested rollback has timed out', async () => {
      await locked(async (runner) => {
        await timeOut(runner.rollbackTransaction());
        await unblock();
        expect(await outcomeOf(runner.commitTransaction())).toBe('not stored');
      }, 2);
      await expectNothingStored();
    });

    it.each([
      ['commits if it repeats', 1],
      ["fails if it doesn't repeat", 0],
    ])('%s its own ROLLBACK TO that has timed out', async (_, rows) => {
      const undone = scene.newId();
      const runner = scene.app.get(DataSource).createQueryRunner();
      const call = scene.shop.withoutTransaction(KEY, async () => {
        await runner.startTransaction();
        for (const sql of [scene.insert(id), 'SAVEPOINT own', scene.insert(undone)]) await runner.query(sql);
        await timeOut(runner.query(scene.blockedQuery));
        await timeOut(runner.query('ROLLBACK TO SAVEPOINT own'));
        await unblock();
        if (rows > 0) await runner.query('ROLLBACK TO SAVEPOINT own');
        await runner.commitTransaction();
      });
      const [{ status }] = await Promise.allSettled([call.finally(() => runner.release())]);
      expect(status).toBe(rows > 0 ? 'fulfilled' : 'rejected');
      expect([await scene.stored(id), await scene.stored(undone)]).toEqual([rows, 0]);
    });

    it.each([
      ['commits if it repeats', 1, ['rollbackTransaction', 'commitTransaction'], 'fulfilled'],
      ['fails if it commits after', 0, ['commitTransaction'], 'rejected'],
      ['warns if it only rolls back after', 0, ['rollbackTransaction'], 'fulfilled'],
    ] as const)('%s a nested rollback that has timed out', async (title, rows, steps, outcome) => {
      const undone = scene.newId();
      const runner = scene.app.get(DataSource).createQueryRunner();
      const warn = jest.spyOn(Logger.prototype, 'warn');
      const call = scene.shop.withoutTransaction(KEY, async () => {
        for (const row of [id, undone]) {
          await runner.startTransaction();
          await runner.query(scene.insert(row));
        }
        await timeOut(runner.query(scene.blockedQuery));
        await timeOut(runner.rollbackTransaction());
        await unblock();
        for (const step of steps) await runner[step]();
      });
      const [{ status }] = await Promise.allSettled([call.finally(() => runner.release())]);
      const log = warn.mock.calls.join();
      warn.mockRestore();
      expect(status).toBe(outcome);
      expect(log.includes('nested rollback')).toBe(title.startsWith('warns'));
      expect([await scene.stored(id), await scene.stored(undone)]).toEqual([rows, 0]);
      if (rows === 0) await expectNothingStored();
    });

    it("stores a runner's write after its rollback has timed out", async () => {
      const later = scene.newId();
      await locked(async (runner) => {
        await timeOut(runner.rollbackTransaction());
        await Promise.all([runner.query(scene.insert(later)), unblock()]);
      });
      expect(await scene.stored(later)).toBe(1);
      await expectNothingStored();
    });

    it.each([
      ['rollbackTransaction', 0],
      ['commitTransaction', 1],
    ] as const)('keeps the connection if %s() is repeated, and answered', async (end, rows) => {
      await locked(async (runner) => {
        await timeOut(runner[end]());
        await Promise.all([runner[end](), unblock()]);
      });
      expect([await scene.useWholePool(), scene.relay.isWatchedClosed, await scene.stored(id)]).toEqual([
        true,
        false,
        rows,
      ]);
    });

    it('leaves a transaction without a lock to TypeORM', async () => {
      await afterSlowQuery((runner) => timeOut(runner.rollbackTransaction()));
      await unblock();
      expect([await scene.useWholePool(), scene.relay.isWatchedClosed]).toEqual([true, false]);
    });
  },
  setupsOn('PostgreSQL').filter(({ name }) => name === 'TypeORM'),
);
