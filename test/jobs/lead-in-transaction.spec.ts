import { LockService, memoryLock } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { compileWithDataSource } from '../support/typeorm/application';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();
beforeAll(() => bench.open(anyPostgres));
afterAll(() => bench.close());

it('refuses lead() with a lock that is a transaction, and with no other', async () => {
  const settings = { strategy: typeormLock(), strategies: { local: memoryLock() } };
  const app = await compileWithDataSource(await bench.openDataSource(), settings);
  const locks = (await app.init()).get(LockService);
  try {
    await locks.lead('feed', () => Promise.resolve(), { strategy: 'local' });
    const work = jest.fn();
    await expect(locks.lead('poller:1', work)).rejects.toThrow('whose lock is a transaction');
    expect(work).not.toHaveBeenCalled();
  } finally {
    await app.close();
  }
});
