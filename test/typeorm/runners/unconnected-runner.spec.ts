/** A file of its own, because the warning is logged once per process. */
import { ConsoleLogger } from '@nestjs/common';
import { afterCommit } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';
import { startWithOrm } from '../../support/orms/orm-application';
import { printed } from '../../support/printed';
import { anyPostgres, LockBench } from '../../support/typeorm/lock-bench';

it('warns once if afterCommit() runs after the rollback of a runner that has begun without connect()', async () => {
  const bench = await LockBench.open(anyPostgres);
  const { module } = await startWithOrm(
    {},
    { providers: [{ provide: DataSource, useValue: bench.dataSource }] },
  );
  module.useLogger(new ConsoleLogger());
  async function warningsAfter(end: 'commitTransaction' | 'rollbackTransaction'): Promise<number> {
    const runner = bench.dataSource.createQueryRunner();
    await runner.startTransaction();
    const mailed = new Promise<void>((resolve) => afterCommit(resolve));
    await runner[end]();
    await Promise.all([runner.release(), mailed]);
    return printed().split('await runner.connect()').length - 1;
  }
  try {
    expect(await warningsAfter('commitTransaction')).toBe(0);
    expect(await warningsAfter('rollbackTransaction')).toBe(1);
    expect(await warningsAfter('rollbackTransaction')).toBe(1);
  } finally {
    await module.close();
    await bench.close();
  }
});
