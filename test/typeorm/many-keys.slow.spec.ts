import { Test } from '@nestjs/testing';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';

describe('a call with 2,000 keys in the database', () => {
  let bench: LockBench;

  beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
  afterAll(() => bench.close());

  it('has one transaction, and lends all keys to a call with one savepoint', async () => {
    const { manager } = bench.dataSource;
    const module = await Test.createTestingModule({
      imports: [
        LockModule.forRoot({ strategy: typeormLock(), defaults: { waitTime: 100_000, ttl: 100_000 } }),
      ],
      providers: [{ provide: DataSource, useValue: bench.dataSource }],
    }).compile();
    const locks = (await module.init()).get(LockService);
    const keys = Array.from({ length: 2_000 }, (_, index) => `seat:${index}`);
    const failing = async () => {
      await manager.insert(Order, { buyer: 'undone' });
      throw new Error('changed its mind');
    };
    try {
      const tokens = await locks.run(keys, async (lease) => {
        await manager.insert(Order, { buyer: 'ann' });
        await expect(locks.run(keys, failing)).rejects.toThrow('changed its mind');
        return lease.tokens.size;
      });
      expect([tokens, await manager.find(Order)]).toMatchObject([2_000, [{ buyer: 'ann' }]]);
    } finally {
      await module.close();
    }
  });
});
