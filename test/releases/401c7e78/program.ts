import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { execFile } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { EntitySchema, MikroORM, RequestContext } from '@mikro-orm/core';
import { PostgreSqlDriver } from '@mikro-orm/postgresql';
import { Injectable } from '@nestjs/common';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { TypeOrmModule } from '@nestjs/typeorm';
import {
  assertLocked,
  createLocks,
  type DataLayer,
  dataLayerTransactions,
  DistributedLock,
  ExclusiveJob,
  type ForceReleaseOptions,
  type ForgetJobOptions,
  type JobListOptions,
  type JobOutcome,
  type JobRecord,
  type JobRun,
  type JobStatus,
  leaseLock,
  type LeaseStore,
  type LockDefaults,
  LockLostError,
  LockModule,
  type LockModuleSettings,
  LockNotOwnedError,
  type LockOptions,
  LockService,
  type LockStrategyFactory,
  memoryLock,
  type Settings,
} from 'nestjs-distributed-lock';
import { LockTableSchema, mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { fireTick, type FireTickOptions, withoutLocksByDefault } from 'nestjs-distributed-lock/testing';
import { SpeedUpDistributedLockRows1798329600000, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { type DatabaseScenes, inApplication, type Scenes } from '../scene';

async function until(what: string, condition: () => boolean | Promise<boolean>): Promise<void> {
  const end = Date.now() + 60_000;
  while (!(await condition())) {
    assert.ok(Date.now() < end, `Waited in vain: ${what}.`);
    await sleep(10);
  }
}

async function printedBy(command: readonly string[], ...args: string[]): Promise<string> {
  return (await promisify(execFile)(process.execPath, [...command, ...args])).stdout;
}

/** Half a day away, so that no real tick comes. */
const DAILY = `0 ${(new Date().getUTCHours() + 12) % 24} * * *`;

@Injectable()
class Night {
  runs = 0;

  @Cron(DAILY, { timeZone: 'UTC' })
  @ExclusiveJob('settle', { oncePerTick: true, catchUp: '2h' })
  async settle(): Promise<void> {
    this.runs += 1;
  }

  @Cron(DAILY, { timeZone: 'UTC' })
  @ExclusiveJob('invoice', { oncePerTick: true })
  async invoice(): Promise<void> {
    throw Object.assign(new RangeError('declined'), { code: 'E_BANK' });
  }
}

@Injectable()
class Shop {
  readonly paid: number[] = [];

  @DistributedLock('stock:<id>')
  async buy<T>(id: number, then: () => T): Promise<T> {
    assertLocked(`stock:${id}`);
    return then();
  }

  @OnEvent('paid')
  @DistributedLock('order:<id>')
  async onPaid(id: number): Promise<void> {
    this.paid.push(id);
  }
}

const Shelf = new EntitySchema<{ id: number; quantity: number }>({
  name: 'Shelf',
  properties: { id: { type: 'integer', primary: true }, quantity: { type: 'integer' } },
});

async function keepRecords(strategy: LockStrategyFactory, url: string, command: readonly string[]) {
  const imports = [ScheduleModule.forRoot(), LockModule.forRoot({ strategy })];
  await inApplication({ imports, providers: [Night] }, async (app) => {
    const jobs = (): Promise<readonly JobRecord[]> =>
      app.get(LockService).jobs({ strategy: 'default' } satisfies JobListOptions);
    await until('the jobs have records', async () => (await jobs()).length === 2);
    await fireTick([app], Night, 'settle', { late: '3h' } satisfies FireTickOptions);
    await fireTick([app], Night, 'settle', { late: '30m' });
    assert.equal(app.get(Night).runs, 1);
    await assert.rejects(fireTick([app], Night, 'invoice'), /declined/);
    await until('the runs have ended', async () => (await jobs()).every(({ lastRun }) => lastRun?.endedAt));

    const [invoice, settle] = await jobs();
    const statuses: Record<JobStatus, number> = { fine: 0, failed: 1, interrupted: 2, overdue: 3 };
    const outcomes: Record<JobOutcome, number> = { succeeded: 0, failed: 1, interrupted: 2, running: 3 };
    const run: JobRun | undefined = settle.lastSuccess;
    assert.ok(run !== undefined && run.tick <= run.startedAt && run.server.pid === process.pid);
    assert.deepEqual([statuses[invoice.status], statuses[settle.status], outcomes[run.outcome]], [1, 0, 0]);
    assert.deepEqual({ ...invoice.lastRun?.error }, { class: 'RangeError', code: 'E_BANK' });
    assert.deepEqual(
      [settle.key, settle.label, settle.strategy, settle.schedule, settle.isStopped],
      ['settle', 'Night.settle', 'default', `${DAILY} (UTC)`, false],
    );
    assert.ok(Number(settle.nextDueAt) > Date.now());
  });

  const ask = (...args: string[]) => printedBy(command, ...args, '--timeout', '30s', '--url', url);
  await assert.rejects(ask('jobs'), { code: 5 });
  assert.match(await ask('forget-job', 'invoice', '--label', 'Night.invoice', '--yes'), /Deleted 1 record/);
  assert.equal((JSON.parse(await ask('jobs', 'settle', '--json')) as JobRecord[])[0].status, 'fine');
  await inApplication({ imports: [LockModule.forRoot({ strategy })] }, async (app) => {
    const options: ForgetJobOptions = { label: 'Night.settle' };
    assert.equal(await app.get(LockService).forgetJob('settle', options), true);
    assert.equal((await app.get(LockService).jobs()).length, 0);
  });
}

async function releaseByToken(strategy: LockStrategyFactory): Promise<void> {
  const locks = await createLocks({ strategy });
  try {
    const lease = await locks.acquire('export', { ttl: '1m' });
    const wrong: ForceReleaseOptions = { token: BigInt(Number(lease.token) - 1), normalize: 'true' };
    assert.equal(await locks.forceRelease('export', wrong), false);
    assert.equal(
      await locks.forceRelease('export', { token: String(lease.token), strategy: 'default' }),
      true,
    );
    await lease.release().catch((error) => assert.ok(error instanceof LockLostError));
  } finally {
    await locks.close();
  }
}

export const SCENES: Scenes = {
  'keeps the records of jobs in Redis': ({ redis: [url], command }) =>
    keepRecords(redisLock({ url }), url, command),

  async 'releases by token in memory, in Redis and in a store of its own'({ redis: [url] }) {
    const held = new Set<string>();
    const store: LeaseStore = {
      fencing: true,
      take: async ({ key }) => ({ isTaken: !held.has(key) && held.add(key).has(key), token: 7 }),
      renew: async ({ key }) => held.has(key),
      release: async ({ key }) => void held.delete(key),
      forceReleaseByToken: async (key, token) => token === 7 && held.delete(key),
    };
    for (const strategy of [memoryLock(), redisLock({ url }), leaseLock(() => store)])
      await releaseByToken(strategy);
  },

  async 'reads its defaults, and passes the options of a call to forceRelease'() {
    const settings: LockModuleSettings = { strategy: memoryLock(), defaults: { ttl: '30s', waitTime: '' } };
    const defaults: Settings<LockDefaults> = settings.defaults ?? {};
    const options: Settings<LockOptions> = { ...defaults, transaction: 'off' };
    await inApplication({ imports: [LockModule.forRoot(settings)] }, async (app) => {
      assert.equal(await app.get(LockService).run('stock:1', () => 1, options), 1);
      assert.equal(await app.get(LockService).forceRelease('stock:1', options), false);
    });
  },

  async 'asserts its lock, and lists the holder'({ redis: [url] }) {
    const imports = [LockModule.forRoot({ strategy: redisLock({ url }) })];
    await inApplication({ imports, providers: [Shop] }, async (app) => {
      assert.throws(() => assertLocked(), LockNotOwnedError);
      const { locks } = await app.get(Shop).buy(1, () => app.get(LockService).list({ limit: '10' }));
      const [holder] = locks[0].holders;
      assert.equal(holder.method ?? holder.label, 'Shop.buy');
      assert.equal(holder.process.name ?? holder.process.pid, process.pid);
    });
    assert.equal(new LockLostError('it expired', { key: 'a', remedy: 'Retry.' }).remedy, 'Retry.');
  },

  async 'lets an event wait for longer than the default'() {
    const locks = LockModule.forRoot({ strategy: memoryLock() });
    await inApplication(
      { imports: [EventEmitterModule.forRoot(), locks], providers: [Shop] },
      async (app) => {
        const lease = await app.get(LockService).acquire('order:1');
        const handled = app.get(EventEmitter2).emitAsync('paid', 1);
        await assert.rejects(app.get(LockService).acquire('order:1'), { code: 'LOCK_BUSY' });
        await lease.release();
        await handled;
        assert.deepEqual(app.get(Shop).paid, [1]);
      },
    );
  },

  async 'reads the entities of its caller again, with MikroORM'({ postgres: clientUrl }) {
    const entities = [Shelf, LockTableSchema];
    const orm = await MikroORM.init({ driver: PostgreSqlDriver, clientUrl, entities });
    await orm.schema.updateSchema({ safe: true });
    await orm.em.execute('INSERT INTO shelf VALUES (1, 100)');
    const imports = [LockModule.forRoot({ strategy: memoryLock(), transactions: mikroOrmTransactions() })];
    await inApplication({ imports, providers: [{ provide: MikroORM, useValue: orm }] }, (app) =>
      RequestContext.create(orm.em, async () => {
        const shelf = await orm.em.findOneOrFail(Shelf, 1);
        await orm.em.execute('UPDATE shelf SET quantity = 8');
        await app.get(LockService).run('shelf:1', () => (shelf.quantity -= 1), { transaction: true });
        assert.equal((await orm.em.fork().findOneOrFail(Shelf, 1)).quantity, 7);
      }),
    ).finally(() => orm.close());
  },

  async 'prepares each method in a data layer of its own'({ postgres: url }) {
    const migrations = [SpeedUpDistributedLockRows1798329600000];
    const source = await new DataSource({
      type: 'postgres',
      url,
      migrations,
      migrationsRun: true,
    }).initialize();
    const current = new AsyncLocalStorage<EntityManager | undefined>();
    const steps: string[] = [];
    const layer: DataLayer<EntityManager> = {
      transaction: (work) => source.transaction(work),
      query: (sql, manager = source.manager) => manager.query(sql),
      enter: (manager, method) => current.run(manager, method),
      leave: (work) => current.run(undefined, work),
      beforeMethod: async () => void steps.push('before'),
    };
    const locks = LockModule.forRoot({
      strategy: memoryLock(),
      transactions: dataLayerTransactions(() => layer),
    });
    await inApplication({ imports: [locks] }, async (app) => {
      await app.get(LockService).run('note', () => steps.push('method'), { transaction: true });
    }).finally(() => source.destroy());
    assert.deepEqual(steps, ['before', 'method']);
  },

  // The last scene, because it lasts for the rest of the process.
  async 'runs a unit test without locks'() {
    withoutLocksByDefault();
    assert.equal(await new Shop().buy(1, () => 'sold'), 'sold');
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  async 'keeps the records of jobs'({ type, url, command }) {
    assert.match(await printedBy(command, 'schema', type, '--leases', '--jobs'), /distributed_lock_job/);
    await keepRecords(sqlLock({ url, timeout: '30s' }), url, command);
  },

  'releases by token with sqlLock': ({ url }) => releaseByToken(sqlLock({ url, timeout: '30s' })),

  async 'migrates to version 5, and back'({ type, url }) {
    const migrations = [SpeedUpDistributedLockRows1798329600000];
    const imports = [
      TypeOrmModule.forRoot({ type, url, migrations, migrationsRun: true }),
      LockModule.forRoot({ strategy: typeormLock() }),
    ];
    await inApplication({ imports, providers: [Shop] }, async (app) => {
      assert.equal(await app.get(Shop).buy(1, () => 'sold'), 'sold');
      await app.get(DataSource).undoLastMigration();
      const [{ name }] = await app.get(DataSource).runMigrations();
      assert.equal(name, 'SpeedUpDistributedLockRows1798329600000');
      assert.equal(await app.get(Shop).buy(1, () => 'sold'), 'sold');
    });
  },
};
