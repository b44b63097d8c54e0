/** A statement that would end the transaction of a lock is refused with the advice for that statement. */
import { Test, type TestingModule } from '@nestjs/testing';
import { DistributedLock, LockModule, type LockModuleSettings } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type QueryRunner } from 'typeorm';
import { describeWithTwin } from '../support/typeorm/lock-bench';

class Shop {
  @DistributedLock('stock')
  async sell(work: () => Promise<unknown>, _runner?: QueryRunner): Promise<void> {
    await work();
  }
}

describeWithTwin('MariaDB', 'a refused statement', (bench, isPostgres) => {
  describe.each<[string, () => LockModuleSettings]>([
    ['typeormLock', () => ({ strategy: typeormLock() })],
    [
      'typeormTransactions',
      () => ({
        strategy: sqlLock({ url: bench.server.url }),
        transactions: typeormTransactions(),
        defaults: { transaction: true },
      }),
    ],
  ])('with %s', (_, settings) => {
    let app: TestingModule;
    let dataSource: DataSource;

    beforeEach(async () => {
      await bench.dataSource.query('DELETE FROM distributed_lock');
      dataSource = await bench.openDataSource();
      const providers = [Shop, { provide: DataSource, useValue: dataSource }];
      app = await Test.createTestingModule({
        imports: [LockModule.forRoot(settings())],
        providers,
      }).compile();
      await app.init();
    });
    afterEach(() => app.close());

    const adviceOn = (work: () => Promise<unknown>, runner?: QueryRunner): Promise<string | undefined> =>
      app
        .get(Shop)
        .sell(work, runner)
        .then(String, ({ message }: Error) => message.split('let the next holder in. ').at(-1));

    it('gets its own advice, and no other', async () => {
      const advice = {
        COMMIT: 'Leave it out: the call commits when its method has returned.',
        ROLLBACK: 'Throw an error to roll back.',
        'START TRANSACTION':
          'Leave it out, or begin a nested transaction through your ORM, which makes a savepoint.',
        ...(!isPostgres && {
          'TRUNCATE stock': 'Empty a table with DELETE.',
          'LOCK TABLES stock WRITE': 'Lock rows with SELECT … FOR UPDATE.',
          'DROP TABLE stock':
            'Run such statements with afterCommit(), or under a lock without a transaction.',
        }),
      };
      for (const [sql, text] of Object.entries(advice))
        expect(await adviceOn(() => dataSource.query(sql))).toBe(text);
    });

    it("is told to commit the request's runner after the method, which works", async () => {
      const runner = dataSource.createQueryRunner();
      await runner.startTransaction();
      const advice = await adviceOn(() => runner.commitTransaction(), runner);
      await runner.rollbackTransaction();
      await runner.startTransaction();
      await app.get(Shop).sell(() => runner.query('SELECT 1'), runner);
      await runner.commitTransaction();
      await runner.release();
      expect(advice).toMatch(/^Let the code that has begun the transaction commit it .* has returned\.$/);
    });
  });
});
