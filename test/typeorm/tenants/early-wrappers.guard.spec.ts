// A file of its own, because TypeORM's classes must be wrapped before the library first sees them.
import { lockedRow } from 'nestjs-distributed-lock/typeorm';
import type { QueryRunner } from 'typeorm';
import { anyPostgres, LockBench } from '../../support/typeorm/lock-bench';
import { Stock } from '../../support/typeorm/stock.entity';
import { closeApplications, startCalls } from './application';
import { wrap } from './hooks';

it('locks a mapped row after a wrapper that is older than the patches', async () => {
  const bench = await LockBench.open(anyPostgres);
  const source = bench.dataSource;
  await source.query("CREATE SCHEMA a; CREATE TABLE a.stock AS SELECT 1 AS id, 'of a' AS sku, 1 AS quantity");
  wrap(
    Object.getPrototypeOf(source.createQueryRunner()),
    'startTransaction',
    async function (this: QueryRunner, start: () => Promise<void>) {
      await start();
      await this.query('SET LOCAL search_path = a');
    },
  );
  const call = await startCalls(source, { resources: { stock: Stock } });
  expect((await call('stock:1', () => lockedRow(Stock))).sku).toBe('of a');
  await closeApplications();
  await bench.close();
});
