import { Logger } from '@nestjs/common';
import { LockLostError, outsideLocks } from 'nestjs-distributed-lock';
import type { QueryRunner, TransactionCommitEvent } from 'typeorm';
import { eventually } from '../../support/eventually';
import { describeRunners, type Work } from './runner-bench';

describeRunners('A query runner inside a transactional call', (bench, isPostgres) => {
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

  it('warns if its rollback overtakes the event of its earlier commit', async () => {
    const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
    await bench.call(async () => {
      const runner = bench.source.createQueryRunner();
      await runner.startTransaction();
      await runner.commitTransaction();
      await bench.transaction(fail, runner).catch(ignore);
    });
    expect(warn).toHaveBeenCalledWith(expect.stringContaining('a new query runner for each'));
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
    const rollBackAfter = (work: (runner: QueryRunner) => Promise<unknown>) =>
      bench.call(async () => {
        await bench.write('other');
        const runner = bench.source.createQueryRunner();
        await work(runner);
        await runner.rollbackTransaction();
        await runner.release();
      });

    it('leaves the call alone if it rolls back after a read', async () => {
      await rollBackAfter(({ manager }) => manager.count('Order'));
      expect(await bench.stored()).toEqual(['other']);
    });

    it.each<[string, (runner: QueryRunner) => Promise<unknown>]>([
      ['a write', publish],
      ['a write in transaction()', ({ manager }) => manager.transaction((inner) => bench.write('a', inner))],
    ])('fails the call if it rolls back after %s', async (_, work) => {
      await expect(rollBackAfter(work)).rejects.toThrow('Call startTransaction()');
      expect(await bench.stored()).toEqual([]);
    });

    it('leaves the call alone if its only write is undone already', async () => {
      await rollBackAfter((runner) => bench.call(() => publish(runner).then(fail)).catch(ignore));
      expect(await bench.stored()).toEqual(['other']);
    });

    if (isPostgres) {
      it('fails the call if it rolls back after a function has written', async () => {
        await bench.source.query(
          "CREATE OR REPLACE FUNCTION sell() RETURNS void LANGUAGE sql AS $$ INSERT INTO stock_order (buyer) VALUES ('a') $$",
        );
        await expect(rollBackAfter((runner) => runner.query('SELECT 1, sell()'))).rejects.toThrow(
          'Call startTransaction()',
        );
      });
    } else {
      it('leaves the call alone if the server has refused its only write', async () => {
        await rollBackAfter(async (runner) => {
          if (!runner.isTransactionActive) await runner.startTransaction();
          await expect(runner.query('INSERT INTO stock_order (buyer) VALUES (NULL)')).rejects.toThrow('null');
        });
        expect(await bench.stored()).toEqual(['other']);
      });
    }

    it('tells the commit of a later transaction, though it never ends the first', async () => {
      await bench.call(async () => {
        const runner = bench.source.createQueryRunner();
        if (runner.isTransactionActive) await runner.query('SELECT 1');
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
