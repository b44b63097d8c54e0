import { setTimeout as sleep } from 'node:timers/promises';
import { LockLostError, outsideLocks } from 'nestjs-distributed-lock';
import {
  type EntityManager,
  type QueryRunner,
  type TransactionCommitEvent,
  TransactionNotStartedError,
} from 'typeorm';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../../support/eventually';
import { describeRunners, type Work } from './runner-bench';

describeRunners('A query runner inside a transactional call', (bench) => {
  const failure = new Error('declined');
  const fail = () => Promise.reject(failure);
  const ignore = () => undefined;
  /** The runners whose end an event bus waits for. */
  const held = new Set<QueryRunner>();
  /** Each such end, with the rows that others could read then. */
  let heard: string[];
  let ends: number;

  beforeEach(() => {
    [heard, ends] = [[], 0];
    const hear =
      (end: string) =>
      async ({ queryRunner }: TransactionCommitEvent) => {
        ends += 1;
        if (!queryRunner.isTransactionActive && held.has(queryRunner))
          heard.push([end, ...(await outsideLocks(() => bench.stored()))].join(' '));
      };
    bench.source.subscribers.push({
      afterTransactionCommit: hear('commit'),
      afterTransactionRollback: hear('rollback'),
    });
  });

  const publish = (runner: QueryRunner) => {
    held.add(runner);
    return bench.write('a', runner.manager);
  };
  const sell = () => bench.transaction(publish);

  describe.each<[string, (work: Work) => Promise<unknown>]>([
    ['that is outermost', (work) => bench.call(work)],
    ['inside transaction()', (work) => bench.source.transaction(() => bench.call(work))],
    ['inside another runner', (work) => bench.transaction((runner) => bench.call(work, runner))],
  ])('%s', (_, call) => {
    it.each<[string, Work, string, number]>([
      ['its commit once others can read', sell, 'commit a', 2],
      [
        'only its outermost commit',
        () => bench.transaction((runner) => bench.transaction(publish, runner)),
        'commit a',
        3,
      ],
      [
        'its own rollback',
        () => bench.transaction((runner) => publish(runner).then(fail)).catch(ignore),
        'rollback',
        2,
      ],
      ['a rollback if the call fails', () => sell().then(fail), 'rollback', 2],
      [
        'a rollback if a nested call fails',
        () => bench.call(() => sell().then(fail)).catch(ignore),
        'rollback',
        2,
      ],
      ['a rollback after a loss', () => sell().then(() => bench.loseLock()), 'rollback', 2],
    ])('tells subscribers %s', async (_, work, end, total) => {
      await call(work).catch(ignore);
      expect({ heard, ends }).toEqual({ heard: [end], ends: total });
    });

    it.each([
      { event: 'afterTransactionCommit', work: sell, rows: ['a', 'log'] },
      { event: 'afterTransactionRollback', work: () => sell().then(fail), rows: ['log'] },
    ])('lets $event write, though the runner is released', async ({ event, work, rows }) => {
      bench.source.subscribers.push({
        [event]: ({ queryRunner, manager }: TransactionCommitEvent) =>
          held.delete(queryRunner) &&
          manager.query('SELECT 1').then(() => manager.save('Order', { buyer: 'log' })),
      });
      await call(work).catch(ignore);
      expect(await bench.stored()).toEqual(rows);
    });

    it('tells all ends though a subscriber throws, and then rejects', async () => {
      bench.source.subscribers.push({
        afterTransactionCommit: ({ queryRunner }) =>
          held.has(queryRunner) ? Promise.reject(new Error('no mail')) : undefined,
      });
      await expect(call(() => sell().then(sell))).rejects.toThrow();
      await eventually('the other subscriber has read', () => heard.length === 2);
      expect({ heard, ends }).toEqual({ heard: ['commit a a', 'commit a a'], ends: 3 });
    });
  });

  it('tells subscribers a rollback if the runner around has rolled back to a savepoint', async () => {
    await bench.transaction((runner) =>
      bench.transaction(() => bench.call(sell, runner).then(fail), runner).catch(ignore),
    );
    expect(heard).toEqual(['rollback']);
  });

  it('undoes an insert with useTransaction(true) whose veto is caught', async () => {
    bench.source.subscribers.push({ afterInsert: fail });
    const insert = () => bench.source.createQueryBuilder().insert().into('Order').values({ buyer: 'a' });
    await bench.call(() => insert().useTransaction(true).execute().catch(ignore));
    expect(await bench.stored()).toEqual([]);
  });

  describe('and a locking read of a repository', () => {
    const lockOrders = () => bench.source.manager.find('Order', { lock: { mode: 'pessimistic_write' } });
    const isLocked = () =>
      outsideLocks(() => bench.source.query('SELECT id FROM stock_order FOR UPDATE NOWAIT')).then(
        () => false,
        () => true,
      );

    beforeEach(() => bench.write('a'));

    it('keeps the row or fails, if a transaction beside that read fails', async () => {
      const begun = gate();
      const failing = async ({ queryRunner }: EntityManager) => {
        begun.open();
        // Each pause is long enough for a read that doesn't wait.
        for (let round = 0; round < 10; round += 1)
          await sleep(20).then(() => queryRunner?.query('SELECT 1'));
        throw failure;
      };
      const both = () =>
        Promise.all([bench.source.transaction(failing).catch(ignore), begun.passed.then(lockOrders)]);
      const end = await bench.call(() => both().then(isLocked)).catch(String);
      expect(String(end)).toMatch(/^true$|after that transaction has ended/);
    });

    it("lets the method's own runner roll back around it", async () => {
      await bench.call(() =>
        bench
          .transaction(() => lockOrders().then(fail))
          .catch(ignore)
          .then(() => bench.write('b')),
      );
      expect(await bench.stored()).toEqual(['a', 'b']);
    });
  });

  it.each([1, 2])('rolls back after a loss has failed its commit at depth %i', async (depth) => {
    const call = bench.call(() =>
      bench.transaction((runner) =>
        publish(runner).then(() =>
          depth === 1 ? bench.loseLock(runner) : bench.transaction(() => bench.loseLock(runner), runner),
        ),
      ),
    );
    await expect(call).rejects.toThrow(LockLostError);
    expect(heard).toEqual(['rollback']);
  });

  describe('without a begin', () => {
    it.each(['commitTransaction', 'rollbackTransaction'] as const)(
      'is inactive, and its %s() throws',
      async (end) => {
        await bench.call(async () => {
          const runner = bench.source.createQueryRunner();
          await publish(runner);
          expect(runner.isTransactionActive).toBe(false);
          await expect(runner[end]()).rejects.toThrow(TransactionNotStartedError);
        });
        expect(await bench.stored()).toEqual(['a']);
      },
    );

    it('tells the commit of a transaction after its first query', async () => {
      await bench.call(async () => {
        const runner = bench.source.createQueryRunner();
        await runner.query('SELECT 1');
        await bench.transaction(publish, runner);
      });
      expect(heard).toEqual(['commit a']);
    });

    it('commits if its first step was a nested transaction', async () => {
      await bench.call(async () => {
        const runner = bench.source.createQueryRunner();
        if (!runner.isTransactionActive) await runner.startTransaction();
        await bench.transaction(publish, runner);
        await runner.commitTransaction();
      });
      expect(heard).toEqual(['commit a']);
    });

    it('is inactive after a later begin and commit, though save() has asked the flag', async () => {
      await bench.call(async () => {
        const runner = bench.source.createQueryRunner();
        await runner.manager.save('Order', { buyer: 'first' });
        await bench.transaction(publish, runner);
        expect(runner.isTransactionActive).toBe(false);
      });
    });
  });
});
