import { AsyncLocalStorage } from 'node:async_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { outsideLocks } from 'nestjs-distributed-lock';
import { beforeTimer } from '../../support/before-timer';
import { eventually } from '../../support/eventually';
import { describeWithTwin } from '../../support/typeorm/lock-bench';
import { closeApplications, gate, startCalls, times } from './application';
import { tenant } from './hooks';

describeWithTwin('MariaDB', 'calls on a full pool', (bench, isPostgres) => {
  afterEach(async () => {
    jest.restoreAllMocks();
    await closeApplications();
  });

  it.each([1, 4])('overtake only later queries, with %i connections', async (poolSize) => {
    const source = await bench.openDataSource({ poolSize });
    const call = await startCalls(source, {});
    const others = Array.from({ length: poolSize - 1 }, () => source.createQueryRunner());
    for (const runner of others) await runner.connect();
    const order: string[] = [];
    const [held, end] = [gate(), gate()];
    const all: Promise<unknown>[] = [call('hot', () => (held.open(), end.opened))];
    await held.opened;
    const arrivals = ['query 1', 'call 1', 'call 2', 'call 3', 'query 2', 'query 3', 'call 4', 'query 4'];
    for (const name of arrivals) {
      const note = async () => {
        order.push(name);
        if (name === 'call 2') throw new Error('undo');
      };
      all.push(name.startsWith('call') ? call('hot', note) : source.transaction(note));
      await sleep(1);
    }
    end.open();
    await Promise.allSettled(all);
    for (const runner of others) await runner.release();
    expect(order).toEqual(arrivals);
  });

  describe.each([
    ['transaction: true', undefined],
    ['typeormLock()', { maxConnections: 50 }],
  ])('with %s', (_title, lock) => {
    it.each(['query', 'call'])('all succeed if each awaits a %s in outsideLocks()', async (kind) => {
      const source = await bench.openDataSource();
      const call = await startCalls(source, lock);
      const ask = () => source.query<[]>('SELECT 1 AS one');
      const answers = await times(30, (index) =>
        call(`order:${index}`, async () => {
          await sleep(100);
          return outsideLocks(() => (kind === 'query' ? ask() : call(`log:${index}`, ask)));
        }),
      );
      expect(answers.flat()).toHaveLength(30);
    });

    it.each([2, 3])('get all %i connections if they wait for each other', async (poolSize) => {
      const call = await startCalls(await bench.openDataSource({ poolSize }), lock, 6_000);
      const all = gate();
      let inside = 0;
      await times(poolSize, (index) =>
        call(`key:${index}`, () => (++inside === poolSize && all.open(), all.opened)),
      );
      expect(inside).toBe(poolSize);
    });
  });

  it.each([1, 2, 4, 10])('succeed if an end hook awaits more work, with %i connections', async (poolSize) => {
    const source = await bench.openDataSource({ poolSize });
    const call = await startCalls(source, {});
    const done: string[] = [];
    source.subscribers.push({
      async afterTransactionCommit() {
        const name = tenant.getStore();
        if (!name) return;
        await source.query('SELECT 1');
        await tenant.run('', () => call(`second:${name}`, async () => done.push(name)));
      },
    });
    await times(3 * poolSize, (index) =>
      tenant.run(`t${index}`, () => call(`first:${index}`, () => sleep(10))),
    );
    expect(done).toHaveLength(3 * poolSize);
  });

  describe('beside other code', () => {
    const set = `SET ${isPostgres ? 'app.' : '@'}tenant = 'a'`;
    const who = `SELECT ${isPostgres ? "current_setting('app.tenant', true)" : '@tenant'} AS name`;
    const slowQuery = `SELECT ${isPostgres ? 'pg_sleep' : 'SLEEP'}(4)`;

    it.each(['a query', 'a call', 'the query of a delayed event'])(
      'succeed if an end hook awaits %s',
      async (kind) => {
        const source = await bench.openDataSource({ poolSize: 3 });
        const call = await startCalls(source, {});
        const listener = source.createQueryRunner();
        await listener.connect();
        const warn = jest.spyOn(Logger.prototype, 'warn');
        const both = gate();
        let [hooks, answers] = [0, 0];
        const ask = () => source.query('SELECT 1').then(() => (answers += 1));
        source.subscribers.push({
          async afterTransactionCommit() {
            if (!tenant.getStore()) return;
            if (++hooks === 2) both.open();
            await both.opened;
            await tenant.run('', () => (kind === 'a call' ? call('log', ask) : ask()));
          },
        });
        const commitRunner = () =>
          tenant.run('a', async () => {
            const runner = source.createQueryRunner();
            await runner.startTransaction();
            await runner.commitTransaction();
          });
        const calls = times(2, (index) =>
          kind.includes('delayed')
            ? call(`key:${index}`, commitRunner)
            : tenant.run('a', () => call(`key:${index}`, () => sleep(1))),
        );
        await beforeTimer(15_000, calls).finally(() => listener.release());
        expect(answers).toBe(2);
        expect(warn).toHaveBeenCalledWith(expect.stringContaining('Its own connection was closed'));
      },
    );

    it.each([
      'waits in a pool that moves',
      'waits behind a slow query',
      'needs nothing of a pool that stands still',
    ])('keep the tenant of a hook that %s', async (kind) => {
      const source = await bench.openDataSource({ poolSize: 2 });
      const call = await startCalls(source, {});
      const occupy = async (duration: number) => {
        const runner = source.createQueryRunner();
        await runner.connect().then(() => sleep(duration));
        await runner.release();
      };
      const asOtherCode = AsyncLocalStorage.snapshot();
      let seen: unknown;
      source.subscribers.push({
        async afterTransactionCommit({ queryRunner }) {
          await source.query('SELECT 1');
          if (kind.includes('moves')) await times(12, () => occupy(450));
          else if (kind.includes('slow'))
            await Promise.all([asOtherCode(() => source.query(slowQuery)), occupy(0)]);
          else await asOtherCode(() => Promise.all([occupy(4_000), occupy(0)]));
          seen = await queryRunner.query(who);
        },
      });
      await call('key', () => source.query(set));
      expect(seen).toEqual([{ name: 'a' }]);
    });
  });

  if (!isPostgres) return;

  it('log the cause and the remedy when they hang', async () => {
    const source = await bench.openDataSource({ poolSize: 6 });
    const call = await startCalls(source);
    await times(4, () => source.createQueryRunner().connect());
    const warn = jest.spyOn(Logger.prototype, 'warn');
    const end = gate();
    const queries: Promise<unknown>[] = [];
    const calls = times(2, (index) =>
      call(`key:${index}`, () => (queries.push(outsideLocks(() => source.query('SELECT 1'))), end.opened)),
    );
    await eventually('it warns', () => warn.mock.calls.length > 0, 60_000);
    end.open();
    await Promise.all([calls, ...queries]);
    expect(warn.mock.calls[0][0]).toMatch(
      /2 of the pool's 6 connections.*only slow.*outsideLocks\(\).*afterCommit\(\)/,
    );
  });
});
