import assert from 'node:assert/strict';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { DataSource } from 'typeorm';
import { inApplication, type Scenes } from '../scene';

export const SCENES: Scenes = {
  async 'resolves a repeated webhook whose caught duplicate undoes its credit'({ postgres, redis: [url] }) {
    const imports = [
      TypeOrmModule.forRoot({ type: 'postgres', url: postgres }),
      LockModule.forRoot({ strategy: redisLock({ url }), defaults: { waitTime: '1m' } }),
    ];
    await inApplication({ imports }, async (app) => {
      const db = app.get(DataSource);
      await db.query('CREATE TABLE webhook_entry (event integer UNIQUE, amount integer)');
      const receive = () =>
        db.transaction((manager) =>
          app.get(LockService).run('webhook', async () => {
            await manager.query('INSERT INTO webhook_entry VALUES (NULL, 10)');
            await db.query('INSERT INTO webhook_entry VALUES (1, 0)').catch(() => undefined);
          }),
        );
      await receive();
      await receive();
      assert.deepEqual(await db.query('SELECT sum(amount)::integer FROM webhook_entry'), [{ sum: 10 }]);
    });
  },
};
