import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { sql } from 'drizzle-orm';
import { drizzle } from 'drizzle-orm/node-postgres';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import {
  type DrizzleTransaction,
  drizzleTransactions,
  type InjectedClient,
  type InjectedClientOptions,
} from 'nestjs-distributed-lock/drizzle';
import { type PrismaTransaction, prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { inApplication, type Scenes } from '../scene';

const LOCK_TABLE = `CREATE TABLE IF NOT EXISTS distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024) NOT NULL,
  token bigint NOT NULL, fenced_by varchar(16) NOT NULL, taken_at bigint NOT NULL, held_until bigint NOT NULL DEFAULT 0,
  caller bigint NOT NULL DEFAULT 0)`;

const IN_TRANSACTION = { transaction: true, waitTime: '1m' } as const;

export const SCENES: Scenes = {
  async 'sets the tenant of each Drizzle client in its own onBegin'({ postgres, redis: [url] }) {
    const [db, reportsDb] = [drizzle(postgres), drizzle(postgres)];
    await db.execute(LOCK_TABLE);
    const tenant = new AsyncLocalStorage<string>();
    const setTenant = (tx: DrizzleTransaction, name = '') =>
      tx.execute(sql`SELECT set_config('app.tenant', ${name}, true)`);
    const tenantOf = async (client: typeof db) =>
      (await client.execute("SELECT current_setting('app.tenant', true) AS name")).rows[0]['name'];
    const reports: InjectedClient<DrizzleTransaction> = {
      token: 'REPORTS',
      onBegin: (tx) => setTenant(tx, 'auditor'),
    };
    const options: InjectedClientOptions<DrizzleTransaction> = {
      onBegin: (tx) => setTenant(tx, tenant.getStore()),
      dataSources: { reports },
    };
    const imports = [
      LockModule.forRoot({
        strategy: redisLock({ url }),
        transactions: drizzleTransactions('DRIZZLE', options),
      }),
    ];
    const providers = [
      { provide: 'DRIZZLE', useValue: db },
      { provide: 'REPORTS', useValue: reportsDb },
    ];
    await inApplication({ imports, providers }, async (app) => {
      const locks = app.get(LockService);
      const seen = await tenant.run('acme', async () => [
        await locks.run('invoices', () => tenantOf(db), IN_TRANSACTION),
        await locks.run('report', () => tenantOf(reportsDb), { ...IN_TRANSACTION, transaction: 'reports' }),
      ]);
      assert.deepEqual(seen, ['acme', 'auditor']);
    });
    await Promise.all([db.$client.end(), reportsDb.$client.end()]);
  },

  async 'rejects with the error of onBegin, and skips the method'({ postgres, redis: [url] }) {
    const db = drizzle(postgres);
    await db.execute(LOCK_TABLE);
    const transactions = drizzleTransactions('DRIZZLE', {
      onBegin: () => Promise.reject(new Error('no tenant')),
    });
    const imports = [LockModule.forRoot({ strategy: redisLock({ url }), transactions })];
    let hasRun = false;
    await inApplication({ imports, providers: [{ provide: 'DRIZZLE', useValue: db }] }, (app) =>
      assert.rejects(
        app.get(LockService).run('invoices', () => (hasRun = true), IN_TRANSACTION),
        /no tenant/,
      ),
    );
    assert.equal(hasRun, false);
    await db.$client.end();
  },

  async 'takes a function as the onBegin of prismaTransactions(), and nothing else'() {
    const onBegin = (tx: PrismaTransaction) => tx.$executeRaw`SELECT set_config('app.tenant', 'acme', true)`;
    assert.doesNotThrow(() => prismaTransactions('PRISMA', { onBegin }));
    assert.throws(() => prismaTransactions('PRISMA', { onBegin: 'acme' as never }), {
      code: 'LOCK_CONFIGURATION',
    });
  },
};
