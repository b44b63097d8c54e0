/** A TypeORM transaction that is begun by hand inside a lock, and whose end meets the `query_timeout` of `pg`. */
import { DataSource, type QueryRunner } from 'typeorm';
import { eventually } from '../../support/eventually';
import { brokenPromise, KEY, outcomeOf } from './promises';
import { describeSetUps } from './scene';
import { setUpsOn } from './set-ups';
import { LIMITS } from './time-outs';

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
        eventually('it times out', () => scene.timeOuts.expire(LIMITS.query_timeout)),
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
  setUpsOn('PostgreSQL').filter(({ name }) => name === 'TypeORM'),
);
