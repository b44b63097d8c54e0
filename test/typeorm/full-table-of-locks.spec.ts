import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { startWithOrm } from '../support/orms/orm-application';
import { startPostgres } from '../support/servers/postgres-server';
import { LockBench } from '../support/typeorm/lock-bench';

describe("PostgreSQL's full table of locks", () => {
  const bench = new LockBench();
  const settings = { max_locks_per_transaction: '10', max_connections: '10' };

  beforeAll(() => bench.open(() => startPostgres({ settings })));
  afterAll(() => bench.close());

  it('is named in the error of a call with too many keys', async () => {
    const { module, locks } = await startWithOrm(
      { strategy: typeormLock() },
      { providers: [{ provide: DataSource, useValue: bench.dataSource }] },
    );
    const keys = Array.from({ length: 10_000 }, (_, id) => `stock:${id}`);
    const work = jest.fn(() => Promise.resolve('sold'));
    try {
      await expect(locks.run(keys, work)).rejects.toMatchObject({
        code: 'LOCK_UNAVAILABLE',
        message: expect.stringMatching(
          /table of locks is full.*fewer keys.*max_locks_per_transaction/,
        ) as string,
      });
      expect(work).not.toHaveBeenCalled();
      expect(await locks.run(keys.slice(0, 3), work)).toBe('sold');
    } finally {
      await module.close();
    }
  });
});
