import { setTimeout as sleep } from 'node:timers/promises';
import { DataSource } from 'typeorm';
import { poolSizeOf } from '../../../libs/lock/src/data-layers/typeorm/internals/pool-inspection';
import { beforeTimer } from '../../support/before-timer';
import { describeOnDatabases, outcome } from '../../support/typeorm/lock-bench';
import { Order } from '../../support/typeorm/stock.entity';
import { closeApplications, gate, startCalls, times } from './application';

it('takes the size of an unknown pool from the options', () => {
  expect(poolSizeOf({ options: { poolSize: 7 } } as never)).toBe(7);
});

describeOnDatabases('the settings of a pool', (bench, isPostgres) => {
  afterEach(closeApplications);

  const replicated = (url: string, master: object) => ({
    url: undefined,
    replication: { master: { url, ...master }, slaves: [{ url }] },
  });

  it.each<[string, (url: string) => Record<string, unknown>]>(
    isPostgres
      ? [
          ['extra.poolSize', () => ({ extra: { poolSize: 24 } })],
          ['the option of another driver', () => ({ poolSize: 24, extra: { connectionLimit: 5 } })],
          ['replication', (url) => ({ ...replicated(url, {}), extra: { poolSize: '24' } })],
        ]
      : [
          ['the option of another driver', () => ({ poolSize: 24, extra: { max: 5 } })],
          ['replication', (url) => replicated(url, { poolSize: 24 })],
        ],
  )('let 12 calls run at once, with %s', async (_title, settings) => {
    const { options } = await bench.openDataSource({ more: settings(bench.server.url) });
    // The pool is made after the start.
    const source = new DataSource(options);
    const call = await startCalls(source, {});
    await source.initialize();
    await times(12, () => source.query('SELECT 1'));
    await call('first', () => Promise.resolve());
    const all = gate();
    let inside = 0;
    const calls = () =>
      times(12, (index) => call(`key:${index}`, () => (++inside === 12 && all.open(), all.opened)));
    await beforeTimer(4_000, calls()).finally(all.open);
    await source.destroy();
    expect(inside).toBe(12);
  });

  it.each(['alone', 'in another call'])(
    'let a mapped row be awaited past the query timeout, %s',
    async (place) => {
      const more = isPostgres
        ? { extra: { query_timeout: 1_500 } }
        : { enableQueryTimeout: true, maxQueryExecutionTime: 1_500 };
      const source = await bench.openDataSource({ more });
      const call = await startCalls(source, { resources: { order: Order } });
      source.subscribers.push({ afterQuery: () => undefined });
      const { id } = await bench.dataSource.manager.save(Order, { buyer: 'a' });
      let ofMethod: unknown;
      const method = () =>
        source
          .query(`SELECT ${isPostgres ? 'pg_' : ''}sleep(4)`)
          .catch(({ message }: Error) => (ofMethod = message));
      const lock = () =>
        call(
          `order:${id}`,
          place === 'alone'
            ? () => method().then(() => Promise.reject(new Error('ran')))
            : () => Promise.reject(new Error('ran')),
        );
      const { waiting } = await bench.dataSource.transaction(async (manager) => {
        await manager.update(Order, id, { buyer: 'b' });
        const waiting = outcome(place === 'alone' ? lock() : call('outer', lock));
        await bench.untilWaiting('stock_order.*FOR UPDATE');
        await sleep(1_800);
        return { waiting };
      });
      expect(await waiting).toBe('ran');
      if (place === 'alone') expect(ofMethod).toMatch(/timeout/);
    },
  );
});
