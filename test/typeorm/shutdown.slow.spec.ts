/** A shutdown that doesn't wait for a call of `typeormLock()`, in an application whose `TypeOrmModule` closes the data source. */
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

describeOnDatabases('a shutdown', (bench, isPostgres) => {
  it.each(['first', 'last'])(
    'advises a longer shutdownTimeout if it cuts off a query, with TypeORM imported %s',
    async (place) => {
      const { type } = bench.dataSource.options;
      const imports = [
        TypeOrmModule.forRoot({ type, url: bench.server.url }),
        LockModule.forRoot({ strategy: typeormLock(), shutdownTimeout: 0 }),
      ];
      if (place === 'last') imports.reverse();
      const app = await (await Test.createTestingModule({ imports }).compile()).init();
      const hasBegun = Promise.withResolvers<void>();
      const sleep = () => (
        hasBegun.resolve(),
        app.get(DataSource).query(`SELECT ${isPostgres ? 'pg_sleep' : 'SLEEP'}(60)`)
      );
      const end = app.get(LockService).run('import', sleep).catch(String);
      await hasBegun.promise;
      await app.close();
      expect(await end).toMatch(/^LockLostError: .* raise shutdownTimeout/);
    },
  );
});
