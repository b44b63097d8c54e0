import { setImmediate } from 'node:timers/promises';
import type { Readable } from 'node:stream';
import type { QueryRunner } from 'typeorm';
import { eventually } from '../../support/eventually';
import { StatementProxy } from '../../support/statement-proxy';
import { describeWithTwin, outcome } from '../../support/typeorm/lock-bench';
import { Order } from '../../support/typeorm/stock.entity';
import { closeApplications, gate, startCalls } from './application';
import { onRunnersOf, tenant, unwrapAll, wrap } from './hooks';

describeWithTwin('MariaDB', 'the connection of a call', (bench, isPostgres) => {
  const set = `SET ${isPostgres ? 'app.' : '@'}tenant = 'a'`;
  const who = `SELECT ${isPostgres ? "nullif(current_setting('app.tenant', true), '')" : '@tenant'} AS name`;
  const nothing = () => Promise.resolve();
  const fail = () => Promise.reject(new Error('failed'));
  const stored = async () => (await bench.dataSource.manager.find(Order)).map(({ buyer }) => buyer).sort();

  async function start(poolSize = 1) {
    const source = await bench.openDataSource({ poolSize });
    return { source, call: await startCalls(source, {}) };
  }

  afterEach(async () => {
    unwrapAll();
    await closeApplications();
    await bench.dataSource.query('DELETE FROM stock_order');
  });

  it.each([
    ['afterTransactionCommit', nothing],
    ['afterTransactionRollback', fail],
  ])('is not reused after a failed %s', async (event, work) => {
    const { source, call } = await start();
    await source.query(set);
    source.subscribers.push({ [event]: fail });
    await expect(call('key', work)).rejects.toThrow('failed');
    expect(await source.query(who)).toEqual([{ name: null }]);
  });

  it('stays out of the pool while un-awaited work of a hook uses it', async () => {
    const { source, call } = await start();
    const returned = gate();
    let late: Promise<string> | undefined;
    source.subscribers.push({
      async afterTransactionCommit({ queryRunner }) {
        if (late !== undefined) return;
        await queryRunner.startTransaction();
        late = outcome(returned.opened.then(() => queryRunner.rollbackTransaction()));
      },
    });
    await call('key', nothing);
    const other = source.manager.insert(Order, { buyer: 'other' });
    await setImmediate();
    returned.open();
    await other;
    expect([await late, await stored()]).toEqual(['fine', ['other']]);
  });

  it('serves the streams and the raw client of its end hooks', async () => {
    const { source, call } = await start();
    let seen: unknown[] = [];
    source.subscribers.push({
      async afterTransactionCommit({ queryRunner }) {
        seen = [await queryRunner.connect(), await ((await queryRunner.stream(who)) as Readable).toArray()];
      },
    });
    const client: unknown = await call('key', () =>
      source.query(set).then(() => source.createQueryRunner().connect()),
    );
    expect([seen[0] === client, seen[1]]).toEqual([true, [{ name: 'a' }]]);
  });

  it('is replaced for the later queries of a hook that has given it up', async () => {
    const { source, call } = await start();
    source.subscribers.push({
      afterTransactionCommit: ({ manager }) =>
        source.query(who).then(() => manager.insert(Order, { buyer: 'log' })),
    });
    await call('key', nothing);
    expect(await source.manager.count(Order)).toBe(1);
  });

  it('gets its tenant from a wrapper of stream()', async () => {
    const { source, call } = await start();
    onRunnersOf(source.driver, (runner) =>
      wrap(runner, 'stream', (stream: QueryRunner['stream'], sql: string) =>
        runner.query(set).then(() => stream(sql)),
      ),
    );
    const read = async () => ((await source.createQueryRunner().stream(who)) as Readable).toArray();
    expect(await call('key', read)).toEqual([{ name: 'a' }]);
  });

  it.each([
    ['COMMIT', nothing],
    ['ROLLBACK', fail],
  ])('keeps no transaction if a hook throws at its %s', async (statement, end) => {
    const { source, call } = await start();
    source.subscribers.push({ beforeQuery: ({ query }) => (query === statement ? fail() : undefined) });
    await expect(call('key', () => source.manager.insert(Order, { buyer: 'a' }).then(end))).rejects.toThrow(
      'failed',
    );
    await source.manager.insert(Order, { buyer: 'next' });
    expect(await stored()).toEqual(['next']);
  });

  it('tells no end of a runner if the COMMIT around it is not answered', async () => {
    const proxy = await StatementProxy.open(bench.server.url);
    const source = await bench.openDataSource({ more: { url: proxy.url } });
    const call = await startCalls(source, {});
    const hear = jest.fn();
    source.subscribers.push({ afterTransactionCommit: hear, afterTransactionRollback: hear });
    const end = await outcome(
      source.transaction(async () => {
        await call('key', async () => {
          const runner = source.createQueryRunner();
          await runner.startTransaction();
          await runner.manager.insert(Order, { buyer: 'a' });
          await runner.commitTransaction();
        });
        proxy.cause('lose the reply', /COMMIT/);
      }),
    );
    await closeApplications().then(() => proxy.close());
    expect([end === 'fine', await stored(), hear.mock.calls.length]).toEqual([false, ['a'], 0]);
  });

  it("is released in its caller's context when its socket closes", async () => {
    const { source, call } = await start();
    const released: unknown[] = [];
    onRunnersOf(source, (runner) =>
      wrap(runner, 'release', (release: () => unknown) => (released.push(tenant.getStore()), release())),
    );
    const killed = async () => {
      const [{ id }] = await source.query<{ id: number }[]>(
        `SELECT ${isPostgres ? 'pg_backend_pid' : 'connection_id'}() AS id`,
      );
      await bench.dataSource.query(isPostgres ? `SELECT pg_terminate_backend(${id})` : `KILL ${id}`);
      await eventually('it is released', () => released.length > 0);
    };
    expect([await outcome(tenant.run('a', () => call('key', killed))), released]).toEqual([
      'LOCK_LOST',
      ['a'],
    ]);
  });
});
