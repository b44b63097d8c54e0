import { type LeaseTransaction, LockService, type LockStrategy } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { compileWithDataSource } from '../../support/typeorm/application';
import { describeOnDatabases, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { Order } from '../../support/typeorm/stock.entity';

describeOnDatabases('the transaction of typeormLock()', (bench) => {
  const write = (buyer: string, source = bench.dataSource) => source.manager.insert(Order, { buyer });
  const stored = async () => (await bench.dataSource.manager.find(Order)).map(({ buyer }) => buyer).sort();
  const acquire = async (strategy: LockStrategy) => {
    const { token, transaction } = await strategy.acquire(lockRequest('key'));
    return { token, transaction: transaction as LeaseTransaction };
  };

  beforeEach(() => bench.dataSource.query('DELETE FROM stock_order'));

  it('lets a start hook make a nested call with its key', async () => {
    const source = await bench.openDataSource();
    const app = await compileWithDataSource(source, { strategy: typeormLock({ connectTimeout: 30_000 }) });
    const locks = (await app.init()).get(LockService);
    source.subscribers.push({
      afterTransactionStart: () => locks.run('key', () => write('hook', source)),
    });
    try {
      await locks.run('key', () => write('method', source));
    } finally {
      await app.close();
    }
    expect(await stored()).toEqual(['hook', 'method']);
  });

  it('runs no start hook if it is lost before its first work', async () => {
    const source = await bench.openDataSource();
    const strategy = bench.strategy({ connectTimeout: 30_000 }, source);
    const { token, transaction } = await acquire(strategy);
    const started = jest.fn();
    source.subscribers.push({ beforeTransactionStart: started });
    const releasing = strategy.forceRelease?.('key', token);
    const end = await outcome(transaction.run(() => write('late', source)));
    await releasing;
    expect([end, started.mock.calls.length, await stored()]).toEqual(['LOCK_LOST', 0, []]);
  });

  it('blames no hook when it refuses a second commit', async () => {
    const { transaction } = await acquire(bench.strategy({ connectTimeout: 30_000 }));
    await transaction.run(() => write('first'));
    await transaction.commit();
    await expect(transaction.commit()).rejects.toMatchObject({
      code: 'LOCK_LOST',
      message: expect.not.stringContaining('afterTransactionCommit') as string,
    });
    expect(await stored()).toEqual(['first']);
  });
});
