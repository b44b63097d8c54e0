import { ConsoleLogger } from '@nestjs/common';
import { LockService, memoryLock } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { printed } from '../support/printed';
import { compileWithDataSource } from '../support/typeorm/application';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();
beforeAll(() => bench.open(anyPostgres));
afterAll(() => bench.close());

it('warns once if lead() takes a lock that is a transaction, and of no other', async () => {
  const settings = { strategy: typeormLock(), strategies: { local: memoryLock() } };
  const app = await compileWithDataSource(await bench.openDataSource(), settings);
  app.useLogger(new ConsoleLogger());
  const locks = (await app.init()).get(LockService);
  try {
    await locks.lead('feed', () => Promise.resolve(), { strategy: 'local' });
    for (const key of ['poller:1', 'poller:2']) await locks.lead(key, () => Promise.resolve());
    expect(printed().match(/The lock of \S+ is a transaction/g)).toEqual([
      'The lock of "poller:1" is a transaction',
    ]);
  } finally {
    await app.close();
  }
});
