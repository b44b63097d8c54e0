import type { Readable } from 'node:stream';
import { LockNotOwnedError, outsideLocks } from 'nestjs-distributed-lock';
import { type QueryRunner, TransactionNotStartedError } from 'typeorm';
import { outcome } from '../../support/typeorm/lock-bench';
import { gate } from '../tenants/application';
import { describeRunners, type Work } from './runner-bench';

describeRunners('A query runner at the edges of a call', (bench, isPostgres) => {
  const fail = () => Promise.reject(new Error('declined'));
  const nothing = () => Promise.resolve();
  const streamed = async (runner: QueryRunner, table = 'stock_order') =>
    ((await runner.stream(`SELECT buyer FROM ${table}`)) as Readable).toArray();

  /** Runs work that a call has not awaited, after the end of that call. */
  async function late(end: Work, work: (runner: QueryRunner) => Promise<unknown>) {
    const ended = gate();
    let running: Promise<unknown> | undefined;
    await outcome(
      bench.call(async () => {
        const runner = bench.source.createQueryRunner();
        running = ended.opened.then(() => work(runner)).finally(() => runner.release());
        await bench.write('call').then(end);
      }),
    );
    ended.open();
    expect(running).toBeDefined();
    await running;
  }

  it('streams after the commit, and returns each connection', () =>
    late(nothing, async (runner) => {
      expect(await streamed(runner)).toEqual([{ buyer: 'call' }]);
      await expect(streamed(runner, 'missing')).rejects.toThrow('missing');
    }));

  it('gets a connection and transactions of its own after the commit', () =>
    late(nothing, async (runner) => {
      await expect(runner.commitTransaction()).rejects.toThrow(TransactionNotStartedError);
      await outcome(runner.manager.transaction((manager) => bench.write('a', manager).then(fail)));
      await runner.connect();
      await runner.startTransaction();
      expect([runner.isTransactionActive, bench.connectionsInUse]).toEqual([true, 1]);
      await bench.write('b', runner.manager);
      await runner.rollbackTransaction();
      expect(await bench.stored()).toEqual(['call']);
    }));

  it('may stream after the rollback, but not connect or commit', () =>
    late(fail, async (runner) => {
      expect(await streamed(runner)).toEqual([]);
      await expect(runner.connect()).rejects.toThrow(LockNotOwnedError);
      await expect(runner.commitTransaction()).rejects.toThrow(TransactionNotStartedError);
    }));

  it('keeps its own transaction if it was created outside', async () => {
    const runner = bench.source.createQueryRunner();
    await outcome(
      bench.call(() => runner.manager.transaction((manager) => bench.write('a', manager)).then(fail)),
    );
    await runner.release();
    expect(await bench.stored()).toEqual(['a']);
  });

  it('tells a rollback if the runner around is released without an end', async () => {
    const heard: string[] = [];
    bench.source.subscribers.push({
      afterTransactionCommit: () => void heard.push('commit'),
      afterTransactionRollback: () => void heard.push('rollback'),
    });
    const outer = bench.source.createQueryRunner();
    await outer.startTransaction();
    await bench.call(() => bench.transaction(({ manager }) => bench.write('a', manager)), outer);
    await outer.release();
    expect([heard, await bench.stored()]).toEqual([['rollback'], []]);
  });

  it('passes on a failed rollback to a savepoint', async () => {
    const rollBack = bench.transaction((runner) =>
      bench.call(nothing, runner).then(() => runner.query('ROLLBACK TO SAVEPOINT missing')),
    );
    await expect(rollBack).rejects.toThrow('missing');
  });

  it('ends a transaction whose callback throws at once', async () => {
    const throwing = bench.source.transaction(() => {
      throw new Error('declined');
    });
    await expect(throwing).rejects.toThrow('declined');
  });

  it('fails a transaction if a write that has joined it is rolled back', async () => {
    const outer = bench.source.transaction('READ COMMITTED', async (manager) => {
      await bench.call(() => bench.write('a'), manager);
      await outcome(bench.source.transaction((other) => bench.write('b', other).then(fail)));
    });
    expect([await outcome(outer), await bench.stored()]).toEqual(['LOCK_CONFIGURATION', []]);
  });

  it('passes on the error of a query beside a transaction with locks', () =>
    bench.source.transaction(async () => {
      await bench.call(nothing);
      await expect(bench.source.query('SELECT * FROM missing')).rejects.toThrow('missing');
    }));

  it('makes its transaction keep the lock of a call that only streams', async () => {
    const runner = bench.source.createQueryRunner();
    await runner.connect();
    const order: string[] = [];
    let next: Promise<unknown> | undefined;
    await bench.transaction(async () => {
      await bench.methods.plain(bench.key, undefined, () => streamed(runner));
      next = outsideLocks(() => bench.methods.plain(bench.key, undefined, async () => order.push('next')));
      await runner.query(`SELECT ${isPostgres ? 'pg_' : ''}sleep(0.1)`);
      order.push('commit');
    }, runner);
    await next;
    expect(order).toEqual(['commit', 'next']);
  });
});
