import { outsideLocks } from 'nestjs-distributed-lock';
import {
  addTransactionalDataSource,
  initializeTransactionalContext,
  runInTransaction,
  StorageDriver,
} from 'typeorm-transactional';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';
import { closeApplications, startCalls } from './tenants/application';

const bench = new LockBench();

beforeAll(() => bench.open(anyPostgres));
afterAll(() => closeApplications().then(() => bench.close()));

it('outsideLocks() leaves a transaction of typeorm-transactional on cls-hooked', async () => {
  initializeTransactionalContext({ storageDriver: StorageDriver.CLS_HOOKED });
  const source = addTransactionalDataSource(await bench.openDataSource());
  const call = await startCalls(source, {});
  const work = async () => {
    await source.manager.insert(Order, { buyer: 'undone' });
    await outsideLocks(() => source.manager.insert(Order, { buyer: 'kept' }));
    throw new Error('declined');
  };
  expect(await outcome(runInTransaction(() => call('key', work)))).toBe('declined');
  expect(await source.manager.find(Order)).toMatchObject([{ buyer: 'kept' }]);
});
