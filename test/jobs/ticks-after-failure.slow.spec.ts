/** A cron's ticks inherit the async context of the call that has last started it. */
import { Injectable } from '@nestjs/common';
import { Cron, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { Test, type TestingModule } from '@nestjs/testing';
import { CronTime, type CronJob } from 'cron';
import { currentLease, ExclusiveJob, LockModule, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const EVERY_SECOND = '* * * * * *';

let bench: LockBench;
let app: TestingModule;
let db: DataSource;
let locks: LockService;
let cron: CronJob;
let firstRun: (() => unknown) | undefined;

@Injectable()
class Reports {
  @Cron(EVERY_SECOND, { name: 'report', disabled: true, threshold: 600_000 })
  @ExclusiveJob('report', { transaction: true })
  async write(): Promise<void> {
    const work = firstRun;
    firstRun = undefined;
    await db.query('INSERT INTO report VALUES ($1)', [work !== undefined]);
    await work?.();
  }
}

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());
beforeEach(async () => {
  db = await bench.openDataSource();
  await db.query('DROP TABLE IF EXISTS report; CREATE TABLE report (failed boolean)');
  const options = { strategy: sqlLock({ url: bench.server.url }), transactions: typeormTransactions() };
  app = await Test.createTestingModule({
    imports: [LockModule.forRoot(options), ScheduleModule.forRoot()],
    providers: [Reports, { provide: DataSource, useValue: db }],
  }).compile();
  await app.init();
  [locks, cron] = [app.get(LockService), app.get(SchedulerRegistry).getCronJob('report')];
});
afterEach(() => app.close());

function restartAndFail(): never {
  void cron.stop();
  cron.start();
  throw new Error('once');
}

async function expectLaterRuns(): Promise<void> {
  await eventually(
    'two runs are stored',
    async () => (await db.query<unknown[]>('SELECT FROM report')).length > 1,
  );
  expect(await db.query('SELECT FROM report WHERE failed')).toEqual([]);
}

describe('a job with oncePerTick stores its later runs', () => {
  it('after a run that calls start() and throws', async () => {
    firstRun = restartAndFail;
    cron.start();
    await expectLaterRuns();
  });

  it('after a run that calls setTime() and loses its lock', async () => {
    const ended = gate();
    firstRun = async () => {
      const signal = currentLease()?.signal;
      await outsideLocks(() => locks.forceRelease('report'));
      await eventually('the loss is known', () => signal?.aborted === true);
      cron.setTime(new CronTime(EVERY_SECOND));
      ended.open();
    };
    cron.start();
    await ended.passed;
    await db.query('DELETE FROM report WHERE NOT failed');
    await expectLaterRuns();
  });

  it('while the call that has started it runs on without its lock', async () => {
    let stored: Promise<void> | undefined;
    const change = async () => {
      const signal = currentLease()?.signal;
      await outsideLocks(() => locks.forceRelease('report'));
      await eventually('the loss is known', () => signal?.aborted === true);
      cron.start();
      await (stored = outsideLocks(expectLaterRuns));
    };
    await expect(locks.run('report', change)).rejects.toMatchObject({ code: 'LOCK_LOST' });
    await stored;
  });

  it('under the key of the leader that has started it', async () => {
    firstRun = restartAndFail;
    const started = gate();
    const stored = started.passed.then(expectLaterRuns);
    await locks.lead('report', async () => {
      cron.start();
      started.open();
      await stored.catch(() => undefined);
    });
    await stored;
  });

  it('after a failed call has started it, whose other work stays refused', async () => {
    const later = gate();
    let write: Promise<unknown> | undefined;
    const change = (): never => {
      write = later.passed.then(() => db.query('INSERT INTO report VALUES (true)'));
      return restartAndFail();
    };
    await expect(locks.run('settings', change, { transaction: true })).rejects.toThrow('once');
    await expectLaterRuns();
    later.open();
    await expect(write).rejects.toThrow('start it in outsideLocks(');
  });
});
