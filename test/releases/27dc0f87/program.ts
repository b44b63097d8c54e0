import assert from 'node:assert/strict';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { inApplication, type Scenes } from '../scene';

export const SCENES: Scenes = {
  async 'skips a duplicate with a savepoint by hand in a transactional call'({ postgres, redis: [url] }) {
    const imports = [
      TypeOrmModule.forRoot({ type: 'postgres', url: postgres, synchronize: true, autoLoadEntities: true }),
      LockModule.forRoot({ strategy: redisLock({ url }), transactions: typeormTransactions() }),
    ];
    await inApplication({ imports }, async (app) => {
      const db = app.get(DataSource);
      await db.query('CREATE TABLE imported_line (id integer UNIQUE)');
      const importLines = async () => {
        for (const id of [1, 1, 2]) {
          await db.query('SAVEPOINT line');
          await db
            .query('INSERT INTO imported_line VALUES ($1)', [id])
            .catch(() => db.query('ROLLBACK TO SAVEPOINT line'));
        }
      };
      await app.get(LockService).run('import', importLines, { transaction: true, waitTime: '1m' });
      assert.deepEqual(await db.query('SELECT id FROM imported_line ORDER BY id'), [{ id: 1 }, { id: 2 }]);
    });
  },
};
