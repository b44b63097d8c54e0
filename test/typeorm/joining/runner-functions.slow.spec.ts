import { LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { compileWithDataSource } from '../../support/typeorm/application';
import { describeOnDatabases } from '../../support/typeorm/lock-bench';
import { Order, Stock } from '../../support/typeorm/stock.entity';

describeOnDatabases('a query runner that has written through a function', (bench, isPostgres) => {
  const insert = "INSERT INTO stock_order (buyer) VALUES ('function')";

  beforeAll(() =>
    bench.dataSource.query(
      isPostgres
        ? `CREATE FUNCTION add_order() RETURNS int LANGUAGE sql AS $$ ${insert} RETURNING 1 $$`
        : `CREATE FUNCTION add_order() RETURNS int DETERMINISTIC BEGIN ${insert}; RETURN 1; END`,
    ),
  );

  it('rolls back alone, though a repository has read in its transaction', async () => {
    const source = await bench.openDataSource();
    const app = await compileWithDataSource(source, { strategy: typeormLock({ connectTimeout: 30_000 }) });
    const locks = (await app.init()).get(LockService);
    const method = async () => {
      const runner = source.createQueryRunner();
      await runner.startTransaction();
      // With the first column, its text looks like a read.
      await runner.query('SELECT 1 AS one, add_order() AS added');
      await source.getRepository(Stock).find();
      await runner.rollbackTransaction();
      await runner.release();
      await source.getRepository(Order).insert({ buyer: 'method' });
    };
    await locks.run('key', method).finally(() => app.close());
    expect(await bench.dataSource.manager.find(Order)).toMatchObject([{ buyer: 'method' }]);
  });
});
