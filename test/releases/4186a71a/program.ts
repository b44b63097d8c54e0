import assert from 'node:assert/strict';
import { Injectable } from '@nestjs/common';
import { TypeOrmModule } from '@nestjs/typeorm';
import { drizzle } from 'drizzle-orm/node-postgres';
import { afterCommit, DistributedLock, LockModule, LockService, outsideLocks } from 'nestjs-distributed-lock';
import {
  drizzleTransactions,
  type InjectedClient,
  type InjectedClientOptions,
} from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { InstallDistributedLock1798156800000, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { type DatabaseScenes, inApplication, type Scenes } from '../scene';

const TABLES = `CREATE TABLE crate (id int PRIMARY KEY);
  CREATE TABLE IF NOT EXISTS distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024) NOT NULL, token bigint NOT NULL,
  fenced_by varchar(16) NOT NULL, taken_at bigint NOT NULL, held_until bigint NOT NULL DEFAULT 0, caller bigint NOT NULL DEFAULT 0)`;

@Injectable()
class Depot {
  @DistributedLock('depot', { transaction: true, waitTime: '1m' })
  async run(work: () => Promise<unknown>): Promise<unknown> {
    return work();
  }
}

export const SCENES: Scenes = {
  async 'runs the queries of an injected Drizzle client in the transaction'({ postgres, redis: [url] }) {
    const db = drizzle(postgres);
    await db.execute(TABLES);
    const reports: InjectedClient = { token: 'SERVICE', field: 'db' };
    const options: InjectedClientOptions = { waitTime: 60_000, dataSources: { reports } };
    const locks = LockModule.forRoot({
      strategy: redisLock({ url }),
      transactions: drizzleTransactions('DRIZZLE', options),
    });
    const providers = [Depot, { provide: 'DRIZZLE', useValue: db }, { provide: 'SERVICE', useValue: { db } }];
    const add = (id: number) => db.execute(`INSERT INTO crate VALUES (${id})`);
    await inApplication({ imports: [locks], providers }, async (app) => {
      const failing = app.get(Depot).run(async () => {
        await add(1);
        await outsideLocks(() => add(2));
        throw new Error('declined');
      });
      await assert.rejects(failing, /declined/);
      await app.get(Depot).run(async () => {
        await db.transaction((tx) => tx.execute("SET LOCAL app.tenant = 'acme'"));
        const { rows } = await db.execute("SELECT current_setting('app.tenant', true) AS name");
        assert.equal(rows[0]['name'], '');
      });
      await app.get(LockService).run('report', async () => add(3), { transaction: 'reports' });
    });
    assert.deepEqual((await db.execute('SELECT id FROM crate ORDER BY id')).rows, [{ id: 2 }, { id: 3 }]);
    await db.$client.end();
  },

  async 'stops the start if the token of prismaTransactions() has no client'({ redis: [url] }) {
    const transactions = prismaTransactions('PRISMA', { field: 'client', waitTime: '5s' });
    const starting = inApplication(
      {
        imports: [LockModule.forRoot({ strategy: redisLock({ url }), transactions })],
        providers: [{ provide: 'PRISMA', useValue: {} }],
      },
      () => Promise.resolve(),
    );
    await assert.rejects(starting, { code: 'LOCK_CONFIGURATION' });
  },

  async 'finishes the work of afterCommit() before the application closes'({ redis: [url] }) {
    let isSent = false;
    await inApplication({ imports: [LockModule.forRoot({ strategy: redisLock({ url }) })] }, (app) =>
      app.get(LockService).run('receipt', () => {
        afterCommit(() => new Promise((resolve) => setTimeout(resolve, 50)).then(() => (isSent = true)));
      }),
    );
    assert.equal(isSent, true);
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  async 'gives each runner that begins a transaction its own data'({ type, url }) {
    const migrations = [InstallDistributedLock1798156800000];
    const imports = [
      TypeOrmModule.forRoot({ type, url, migrations, migrationsRun: true }),
      LockModule.forRoot({ strategy: typeormLock() }),
    ];
    await inApplication({ imports, providers: [Depot] }, async (app) => {
      const source = app.get(DataSource);
      const published: string[] = [];
      source.subscribers.push({
        afterTransactionCommit({ queryRunner: { data } }) {
          published.push(...((data['events'] as string[] | undefined)?.splice(0) ?? []));
        },
      });
      await app.get(Depot).run(async () => {
        for (const event of ['kept', 'undone']) {
          const runner = source.createQueryRunner();
          await runner.startTransaction();
          runner.data['events'] = [event];
          await (event === 'kept' ? runner.commitTransaction() : runner.rollbackTransaction());
          await runner.release();
        }
      });
      assert.equal(published.join(), 'kept');
    });
  },
};
