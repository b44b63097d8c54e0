import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { type DataLayer, dataLayerTransactions, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { Client } from 'pg';
import { lastValueFrom, of } from 'rxjs';
import { inApplication, type Scenes } from '../scene';

const LOCK_TABLE = `CREATE TABLE IF NOT EXISTS distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024) NOT NULL,
  token bigint NOT NULL, fenced_by varchar(16) NOT NULL, taken_at bigint NOT NULL, held_until bigint NOT NULL DEFAULT 0,
  caller bigint NOT NULL DEFAULT 0)`;

export const SCENES: Scenes = {
  async 'observes a stream with transaction: false'({ redis: [url] }) {
    await inApplication({ imports: [LockModule.forRoot({ strategy: redisLock({ url }) })] }, async (app) => {
      const options = { transaction: false, waitTime: '1m' } as const;
      const keys = app.get(LockService).observe('feed', (lease) => of(lease.key), options);
      assert.equal(await lastValueFrom(keys), 'feed');
    });
  },

  async 'keeps the connection of a data layer with discard after an ordinary rollback'({
    postgres,
    redis: [url],
  }) {
    const client = new Client(postgres);
    await client.connect();
    await client.query(`${LOCK_TABLE}; CREATE TEMP TABLE note (id integer)`);
    const current = new AsyncLocalStorage<object | undefined>();
    const layer: DataLayer = {
      async transaction(work) {
        await client.query('BEGIN');
        try {
          const result = await work({});
          await client.query('COMMIT');
          return result;
        } catch (error) {
          await client.query('ROLLBACK');
          throw error;
        }
      },
      query: (sql) => client.query(sql),
      enter: (tx, method) => current.run(tx, method),
      leave: (work) => current.run(undefined, work),
      discard: () => client.end(),
    };
    const imports = [
      LockModule.forRoot({ strategy: redisLock({ url }), transactions: dataLayerTransactions(() => layer) }),
    ];
    await inApplication({ imports }, async (app) => {
      const write = async () => {
        await client.query('INSERT INTO note VALUES (1)');
        throw new Error('refused');
      };
      await assert.rejects(
        app.get(LockService).run('notes', write, { transaction: true, waitTime: '1m' }),
        /refused/,
      );
    });
    assert.deepEqual((await client.query('SELECT id FROM note')).rows, []);
    await client.end();
  },
};
