import { Test } from '@nestjs/testing';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { FencedMemory } from '../../libs/lock/src/testing/layer-contract/layer-bench';
import { describeOnSql } from '../support/sql-locks';

describeOnSql('after synchronize(true) has dropped the lock table', (scene) => {
  it.each([
    ['typeormLock()', typeormLock()],
    ['typeormTransactions()', () => new FencedMemory()],
  ])('the next calls of %s run once', async (_name, strategy) => {
    const dataSource = new DataSource({ type: scene.id, url: scene.url, synchronize: true });
    const application = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy, transactions: typeormTransactions() })],
      providers: [{ provide: DataSource, useValue: await dataSource.initialize() }],
    }).compile();
    try {
      const locks = (await application.init()).get(LockService);
      for (const keys of [['a'], ['a'], ['a', 'b', 'c']]) {
        const work = jest.fn();
        await Promise.all(keys.map((key) => locks.run(key, work, { transaction: true, waitTime: 60_000 })));
        expect(work).toHaveBeenCalledTimes(keys.length);
        await dataSource.synchronize(true);
      }
    } finally {
      await application.close();
      await dataSource.destroy();
    }
  });
});
