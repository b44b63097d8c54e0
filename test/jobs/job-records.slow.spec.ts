import { createHash } from 'node:crypto';
import { hostname } from 'node:os';
import timers from 'node:timers';
import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable, Logger, type INestApplicationContext, type Provider } from '@nestjs/common';
import { Cron, Interval, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { CronTime } from 'cron';
import {
  createLocks,
  ExclusiveJob,
  leaseLock,
  LockModule,
  LockService,
  LockUnavailableError,
  memoryLock,
  type JobRecord,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { fireTick, LockTestingModule, TestLocks } from 'nestjs-distributed-lock/testing';
import { jobStoreOf, type JobStore } from '../../libs/lock/src/contracts/internal/job-store';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';

// Servers in virtual time, on one store. test/jobs/job-records.e2e.slow.spec.ts has processes and real stores.
const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;
const CATCH_UP = { catchUp: '2h' };
const nightly = (options = {}) => Cron('0 2 * * *', { timeZone: 'UTC', name: 'named', ...options });
const hourly = () => Cron('0 * * * *', { timeZone: 'UTC' });
const on = (day: number, time: string) => new Date(`2027-03-${day}T${time}:00Z`);

let locks: TestLocks;
let apps: INestApplicationContext[];
/** Has no job, and keeps the store alive. */
let reader: LockService;
let runs: string[];
let warn: jest.SpyInstance;
const warnings = (about = /records of jobs/) =>
  (warn.mock.calls as unknown[][]).filter(([line]) => about.test(String(line)));
const run = async (): Promise<void> => void runs.push(new Date().toISOString().slice(8, 16));
const pass = (time: number) => jest.advanceTimersByTimeAsync(time);
const passUntil = (day: number, time: string) => pass(on(day, time).getTime() - Date.now());
const record = async (): Promise<JobRecord> => {
  const records = await reader.jobs();
  expect(records).toHaveLength(1);
  return records[0];
};

beforeEach(async () => {
  jest.useFakeTimers({ now: on(10, '01:30'), doNotFake: ['nextTick', 'queueMicrotask', 'setImmediate'] });
  warn = jest.spyOn(Logger.prototype, 'warn');
  [locks, apps, runs] = [new TestLocks(), [], []];
  reader = (await start()).get(LockService);
});
afterEach(async () => {
  jest.useRealTimers();
  for (const app of apps) await app.close();
  jest.restoreAllMocks();
});

async function startWith(module: ReturnType<typeof LockModule.forRoot>, providers: Provider[]) {
  const imports = [ScheduleModule.forRoot(), module];
  const app = await Test.createTestingModule({ imports, providers }).compile();
  app.useLogger(false);
  apps.push(await app.init());
  await pass(0);
  return app;
}

const start = (...providers: Provider[]) => startWith(LockTestingModule.forTest({ locks }), providers);
const startOn = (settings: LockModuleSettings, ...providers: Provider[]) =>
  startWith(LockModule.forRoot({ strategy: memoryLock(), ...settings }), providers);
const cronOf = (app: INestApplicationContext) => app.get(SchedulerRegistry).getCronJob('named');

async function stop(app: INestApplicationContext): Promise<void> {
  apps = apps.filter((each) => each !== app);
  await app.close();
}

function job(schedule: MethodDecorator, options: object = {}, work: () => Promise<unknown> = run) {
  @Injectable()
  class Job {
    @schedule
    @ExclusiveJob('job', { oncePerTick: true, ...options })
    async run(): Promise<void> {
      await work();
    }
  }
  return Job;
}

/** Leaves a record, and has no server up until then. */
async function beDownUntil(day: number, time: string, Job: Provider): Promise<void> {
  await stop(await start(Job));
  await passUntil(day, time);
}

/** A store whose records the test can reach. Its locks end with the first application that closes. */
function openStore() {
  const strategy = memoryLock()({ strategy: 'default', get: () => undefined as never });
  const store = jobStoreOf(strategy) as JobStore;
  const id = createHash('sha256').update('job').digest('hex');
  const text = async () => (await store.read(id)).text as string;
  const edit = async (change: (text: string) => string) =>
    store.replace(id, await text(), change(await text()), DAY);
  const startJob = async (Job: Provider) => {
    const app = await startOn({ strategy: () => strategy }, Job);
    reader = app.get(LockService);
    return app;
  };
  return { store, text, edit, startJob };
}

const ownStrategy = () =>
  leaseLock(() => ({
    take: async () => ({ isTaken: true }),
    renew: async () => true,
    release: async () => undefined,
  }));

describe('the record of a job', () => {
  it('is listed before its first run', async () => {
    await start(job(nightly()));

    expect(await record()).toEqual({
      key: 'job',
      label: 'Job.run',
      strategy: 'default',
      schedule: '0 2 * * * (UTC)',
      status: 'fine',
      nextDueAt: on(10, '02:00'),
      isStopped: false,
    });
  });

  it('keeps the last success beside a failure, without its message', async () => {
    class CardError extends Error {
      readonly code = 'DECLINED';
    }
    const work = jest.fn().mockResolvedValueOnce(1).mockRejectedValue(new CardError('card 4111'));
    await start(job(nightly(), {}, work));
    await passUntil(11, '03:00');

    const server = { host: hostname(), pid: process.pid };
    const at = (tick: Date) => ({ tick, server, startedAt: tick, endedAt: tick });
    const { status, lastRun, lastSuccess, nextDueAt } = await record();
    expect({ status, lastRun, lastSuccess, nextDueAt }).toEqual({
      status: 'failed',
      lastRun: { ...at(on(11, '02:00')), outcome: 'failed', error: { class: 'CardError', code: 'DECLINED' } },
      lastSuccess: { ...at(on(10, '02:00')), outcome: 'succeeded' },
      nextDueAt: on(12, '02:00'),
    });
  });

  it.each([
    [undefined, { class: 'undefined' }],
    ['ann@example.com', { class: 'String' }],
    [
      { constructor: { name: 'Ann' }, code: 11000 },
      { class: 'Error', code: 11000 },
    ],
    [{ code: 'auth/user-not-found' }, { class: 'Object', code: 'auth/user-not-found' }],
    [{ code: 'no user ann' }, { class: 'Object' }],
    [{ code: 'https://example.com/reset/abc' }, { class: 'Object' }],
    [{ code: '4111-1111-1111-1111' }, { class: 'Object' }],
    [{ code: 4111111111111111 }, { class: 'Object' }],
  ])('keeps of a thrown %j only %j', async (thrown, error) => {
    const Job = job(nightly(), {}, jest.fn().mockRejectedValue(thrown));
    await expect(fireTick([await start(Job)], Job, 'run')).rejects.toBe(thrown);

    expect((await record()).lastRun?.error).toEqual(error);
  });

  it('sees an error that a decorator above the lock swallows', async () => {
    const swallowing: MethodDecorator = (target, key, descriptor: PropertyDescriptor) => {
      const method = descriptor.value as () => Promise<void>;
      descriptor.value = async function () {
        await Promise.resolve();
        await method.call(this).catch(() => undefined);
      };
      nightly()(target, key, descriptor);
    };
    await start(job(swallowing, {}, () => Promise.reject(new RangeError())));
    await passUntil(10, '02:01');

    expect((await record()).lastRun).toMatchObject({ outcome: 'failed', error: { class: 'RangeError' } });
  });

  it('says interrupted for a lost lock, even if the method ends well', async () => {
    const slow = gate();
    await start(job(nightly(), { whenLost: 'ignore' }, () => slow.passed));
    await passUntil(10, '02:01');
    await locks.makeLost('job');
    await pass(1);
    expect((await record()).status).toBe('interrupted');
    slow.open();
    await pass(1);

    expect(await record()).toMatchObject({ status: 'interrupted', lastSuccess: undefined });
  });

  it.each([false, true])(
    'is overdue while a run outlasts a tick, waitForCompletion: %s',
    async (waitForCompletion) => {
      const slow = gate();
      await start(job(Cron('* * * * *', { waitForCompletion }), {}, () => slow.passed));
      await pass(3 * MINUTE - 1);
      expect([(await record()).status, warnings(/still running/)]).toEqual(['fine', []]);
      await passUntil(10, '01:36');
      expect(warnings(/still running/)).toEqual([
        [expect.stringContaining(`01:31:00.000Z on ${hostname()} (process ${process.pid}), after 2 min.`)],
      ]);
      expect(await record()).toMatchObject({
        status: 'overdue',
        lastRun: { tick: on(10, '01:31'), outcome: 'running' },
      });
      slow.open();
      await pass(1);

      expect(await record()).toMatchObject({
        status: 'fine',
        lastRun: { tick: on(10, '01:31'), outcome: 'succeeded' },
        nextDueAt: on(10, '01:37'),
      });
    },
  );

  it('is overdue a minute after the next firing of a hung interval', async () => {
    const slow = gate();
    await start(job(Interval(10 * MINUTE), {}, () => slow.passed));
    await passUntil(10, '01:52');
    expect((await record()).status).toBe('overdue');
    slow.open();
  });

  it.each([() => Cron('0-20 2 * * *', { timeZone: 'UTC' }), nightly])(
    'is judged by holdAtMost alone',
    async (schedule) => {
      const slow = gate();
      await start(job(schedule(), { holdAtMost: '30m' }, () => slow.passed));
      await passUntil(10, '02:29');
      expect([(await record()).status, warnings(/still running/)]).toEqual(['fine', []]);
      await passUntil(10, '02:31');
      expect((await record()).status).toBe('interrupted');
      expect(warnings(/still running.* after 30 min.*holdAtMost/)).toHaveLength(1);
      slow.open();
    },
  );

  it('is overdue when another call held the key at the tick', async () => {
    await start(job(nightly()));
    await start(job(nightly()));
    const lease = await reader.acquire('job');
    await passUntil(10, '02:05');
    await lease.release();

    expect(await record()).toMatchObject({ status: 'overdue', lastRun: undefined });
  });

  it.each([nightly, () => Interval(HOUR)])(
    'stays overdue when a server starts, until a run',
    async (schedule) => {
      await beDownUntil(10, '03:02', job(schedule()));
      const { nextDueAt } = await record();
      await start(job(schedule()));
      expect(await record()).toMatchObject({ status: 'overdue', nextDueAt });
      await pass(DAY);

      expect((await record()).status).toBe('fine');
    },
  );

  it('is not overdue while a restarted interval still fires in its slot', async () => {
    await beDownUntil(10, '01:55', job(Interval(HOUR)));
    await start(job(Interval(HOUR)));
    await passUntil(10, '02:50');

    expect((await record()).status).toBe('fine');
  });

  it('lets a job run whose next tick the scheduler cannot tell', async () => {
    const { cronTime } = cronOf(await start(job(nightly())));
    const next = cronTime.getNextDateFrom.bind(cronTime);
    // As for 29 February, when the tick after the next is over eight years away.
    jest.spyOn(cronTime, 'getNextDateFrom').mockImplementation((from, zone) => {
      if (Number(from) >= Number(on(11, '02:00'))) throw new Error('No execution date was found');
      return next(from, zone);
    });
    await passUntil(10, '02:01');

    expect((await record()).lastRun?.outcome).toBe('succeeded');
  });

  it('is one for several keys', async () => {
    @Injectable()
    class Both {
      @nightly()
      @ExclusiveJob(['b', 'a'], { oncePerTick: true })
      async run(): Promise<void> {}
    }
    await fireTick([await start(Both)], Both, 'run');

    expect(await record()).toMatchObject({ key: 'a b', lastRun: { outcome: 'succeeded' } });
  });

  it('follows the new schedule while servers of the old one still run', async () => {
    const old = await start(job(Cron('*/2 * * * *')));
    await start(job(nightly()));
    await passUntil(10, '01:35');
    await stop(old);
    await passUntil(10, '01:50');

    expect(await record()).toMatchObject({
      status: 'fine',
      lastSuccess: { tick: on(10, '01:34') },
      nextDueAt: on(10, '02:00'),
    });
  });

  it('is stopped after a rolling deployment that disables the job', async () => {
    const everyMinute = (disabled: boolean) => job(Cron('* * * * *', { disabled }));
    const old = await start(everyMinute(false));
    await start(everyMinute(true));
    await passUntil(10, '01:33');
    await stop(old);
    await passUntil(10, '01:40');

    expect(await record()).toMatchObject({ status: 'fine', isStopped: true });
  });

  it('ignores manual calls', async () => {
    const Job = job(nightly());
    const app = await start(Job);
    await app.get(Job).run();
    await cronOf(app).fireOnTick();
    await pass(1);

    expect(runs).toHaveLength(2);
    expect((await record()).lastRun).toBeUndefined();
  });

  it('is kept for each of two schedules with one key', async () => {
    await start(job(hourly()), job(Cron('30 2 * * *', { timeZone: 'UTC' })));
    await passUntil(10, '03:10');

    const ticks = (await reader.jobs()).map(({ lastSuccess }) => lastSuccess?.tick);
    expect(ticks).toEqual([on(10, '03:00'), on(10, '02:30')]);
  });

  it('follows setTime(), stop() and start()', async () => {
    const app = await start(job(nightly()));
    const own = async () => (await app.get(LockService).jobs())[0];
    await passUntil(10, '02:10');

    cronOf(app).setTime(new CronTime('0 5 * * *', 'Asia/Seoul'));
    expect(await own()).toMatchObject({ nextDueAt: on(10, '20:00'), lastRun: { outcome: 'succeeded' } });
    await cronOf(app).stop();
    expect(await own()).toMatchObject({ nextDueAt: undefined, isStopped: true });
    await pass(DAY);
    expect((await own()).status).toBe('fine');
    cronOf(app).start();
    expect(await own()).toMatchObject({ status: 'fine', nextDueAt: on(11, '20:00'), isStopped: false });
  });

  it('is not silenced by web servers that have the job disabled', async () => {
    const batch = await start(job(nightly()));
    await start(job(nightly({ disabled: true })));
    await passUntil(10, '03:00');
    await stop(batch);
    await start(job(nightly({ disabled: true })));
    await passUntil(11, '03:00');

    expect((await record()).status).toBe('overdue');
  });

  it('outlives the servers of a yearly job, and then goes away', async () => {
    await stop(await start(job(Cron('0 0 1 3 *', { timeZone: 'UTC' }))));
    await pass(370 * DAY);
    expect((await record()).status).toBe('overdue');
    await pass(30 * DAY);

    expect(await reader.jobs()).toEqual([]);
  });

  it('goes away on request', async () => {
    await stop(await start(job(nightly())));

    expect(await reader.forgetJob('job', { label: 'Other.run' })).toBe(false);
    expect(await reader.forgetJob('job')).toBe(true);
    expect(await reader.jobs()).toEqual([]);
  });

  it('is kept if an option of forgetJob() is misspelled', async () => {
    await start(job(nightly()));

    await expect(reader.forgetJob('job', { name: 'Other.run' } as object)).rejects.toThrow(
      /no option "name"/,
    );
    await expect(reader.jobs('job' as never)).rejects.toThrow(/must be an object/);
    await record();
  });

  it('is read by a process without a scheduler or an application', async () => {
    await start(job(nightly()));
    await using script = await createLocks({ strategy: () => locks.nextStrategy() });

    expect(await script.jobs()).toEqual([await record()]);
  });

  it('moves on with a key that has the date in it', async () => {
    @Injectable()
    class Report {
      @nightly()
      @ExclusiveJob(() => `report:${new Date().getUTCDate()}`, { oncePerTick: true })
      async run(): Promise<void> {}
    }
    await start(Report);
    await passUntil(12, '03:00');

    expect(await record()).toMatchObject({ key: 'report:12', status: 'fine' });
  });

  // A server that dies just after its claim leaves that.
  it('is overdue for a claim without a run, whose tick is not repeated', async () => {
    const tick = on(10, '02:00').getTime();
    await beDownUntil(10, '02:00', job(nightly()));
    await reader.run(`@tick:${tick}-${tick + DAY}:job`, run, { holdAtLeast: DAY });
    await passUntil(10, '02:30');
    expect(await record()).toMatchObject({ status: 'overdue', nextDueAt: on(10, '02:00') });
    await start(job(nightly(), CATCH_UP));
    await passUntil(10, '05:00');
    expect([runs, (await record()).status]).toEqual([['10T02:00'], 'overdue']);
    await passUntil(11, '02:01');

    expect((await record()).status).toBe('fine');
  });

  it('is written when the store is back, and jobs() fails meanwhile', async () => {
    const slow = gate();
    await start(job(nightly(), {}, () => slow.passed));
    await passUntil(10, '02:01');
    locks.makeUnavailable();
    slow.open();
    await pass(5 * MINUTE);
    await expect(reader.jobs()).rejects.toThrow(LockUnavailableError);
    locks.makeFree();
    await pass(MINUTE);

    expect((await record()).lastRun).toMatchObject({ outcome: 'succeeded', endedAt: on(10, '02:01') });
    expect(warnings()).toHaveLength(1);
  });

  it('lets the start, the job and the shutdown go on while its store hangs', async () => {
    const { store, startJob } = openStore();
    jest.spyOn(store, 'read').mockReturnValue(new Promise(() => undefined));
    const app = await startJob(job(nightly()));
    const realTimer = jest.spyOn(timers, 'setTimeout');
    await passUntil(10, '02:00');
    expect(runs).toEqual(['10T02:00']);

    expect(realTimer).not.toHaveBeenCalled();
    await stop(app);
  });

  it('has the end of a run before the application closes its connections', async () => {
    const { store, text, startJob } = openStore();
    const slow = gate();
    let atClose = '';
    class Closing extends job(nightly(), {}, () => slow.passed) {
      async onApplicationShutdown(): Promise<void> {
        atClose = await text();
      }
    }
    const app = await startJob(Closing);
    await passUntil(10, '02:00');
    jest.useRealTimers();
    jest.spyOn(Date, 'now').mockReturnValue(Number(on(10, '02:00')));
    const replace = store.replace.bind(store);
    jest.spyOn(store, 'replace').mockImplementation((...args) => sleep(100).then(() => replace(...args)));
    const stopping = stop(app);
    slow.open();
    await stopping;

    expect(atClose).toContain('succeeded');
  });

  it('says interrupted for a run that outlasts the shutdown', async () => {
    const Job = job(nightly(), {}, () => gate().passed);
    const app = await startOn({ strategy: () => locks.nextStrategy(), shutdownTimeout: 0 }, Job);
    await passUntil(10, '02:00');
    await stop(app);

    expect((await record()).status).toBe('interrupted');
  });

  it('counts each run once when the replies to its writes are lost', async () => {
    const { store, startJob } = openStore();
    const replace = store.replace.bind(store);
    let count = 0;
    jest.spyOn(store, 'replace').mockImplementation(async (...args) => {
      const isReplaced = await replace(...args);
      if ((count += 1) % 2 === 1) throw new LockUnavailableError('no reply.');
      return isReplaced;
    });
    await startJob(job(nightly(), CATCH_UP));
    await passUntil(10, '02:05');

    expect(runs).toHaveLength(1);
    expect(await record()).toMatchObject({ lastRun: { outcome: 'succeeded' }, nextDueAt: on(11, '02:00') });
  });

  it.each<[string, (text: string) => string]>([
    ['no JSON', () => 'garbage'],
    ['null', () => 'null'],
    ['a key that is no text', (text) => text.replace('"key":"job"', '"key":1')],
    ['a run that is null', (text) => text.replace('"runs":[]', '"runs":[null]')],
    ['a tick that is no time', (text) => text.replace(/"due":\{"at":\d+/, '"due":{"at":1e99')],
  ])('replaces a text with %s', async (_, change) => {
    const { edit, startJob } = openStore();
    await startJob(job(nightly()));
    await edit(change);
    expect(await reader.jobs()).toEqual([]);
    await passUntil(10, '02:01');

    expect((await record()).lastRun?.outcome).toBe('succeeded');
  });

  it('keeps the fields that a later release has added', async () => {
    const { edit, text, startJob } = openStore();
    await startJob(job(nightly()));
    await edit((old) => old.replace('"jobs":[{', '"more":1,"jobs":[{"more":2,'));
    await passUntil(10, '02:01');

    expect(JSON.parse(await text())).toMatchObject({ more: 1, jobs: [{ more: 2, lastSuccess: {} }] });
  });

  it('leaves a text of a later format alone, and says so once', async () => {
    const { edit, text, startJob } = openStore();
    await startJob(job(hourly()));
    await edit(() => '{"format":2}');
    await passUntil(10, '03:01');

    expect(runs).toHaveLength(2);
    expect(await text()).toBe('{"format":2}');
    expect(await reader.jobs()).toEqual([]);
    expect(warnings()).toEqual([[expect.stringMatching(/later release/)]]);
  });

  it('is listed with its strategy, and is absent where that keeps none', async () => {
    const settings = { strategy: ownStrategy(), strategies: { other: memoryLock() } };
    const Own = job(nightly());
    @Injectable()
    class Other {
      @hourly()
      @ExclusiveJob('other', { oncePerTick: true, strategy: 'other' })
      async run(): Promise<void> {}
    }
    const service = (await startOn(settings, Own, Other)).get(LockService);
    await passUntil(10, '02:01');

    expect(runs).toHaveLength(1);
    expect(await service.jobs()).toMatchObject([{ key: 'other', strategy: 'other' }]);
    await expect(service.jobs({ strategy: 'default' })).rejects.toThrow(/keeps no record.*one process only/);
  });
});

describe('catchUp', () => {
  const Nightly = () => job(nightly(), CATCH_UP);

  it('runs the latest missed tick once on three late servers', async () => {
    await beDownUntil(12, '03:00', Nightly());
    await Promise.all([start(Nightly()), start(Nightly()), start(Nightly())]);
    await passUntil(12, '05:00');

    expect(runs).toEqual(['12T03:00']);
    expect(await record()).toMatchObject({ status: 'fine', lastSuccess: { tick: on(12, '02:00') } });
  });

  it.each([false, true])(
    'leaves out a tick that a run has outlasted, waitForCompletion: %s',
    async (waitForCompletion) => {
      const slow = gate();
      const Job = job(Cron('*/10 * * * *', { waitForCompletion }), { catchUp: '9m' }, () =>
        run().then(() => slow.passed),
      );
      await start(Job);
      await passUntil(10, '01:52');
      await start(Job);
      slow.open();
      await pass(MINUTE);
      await start(Job);
      await passUntil(10, '01:59');

      expect(runs).toEqual(['10T01:40']);
    },
  );

  it.each(['01:55', '02:05'])('runs a missed tick after the initialDelay of a start at %s', async (time) => {
    const Job = job(nightly({ initialDelay: 10 * MINUTE }), CATCH_UP);
    await beDownUntil(10, time, Job);
    await start(Job);
    await pass(9 * MINUTE);
    expect([runs, (await record()).isStopped]).toEqual([[], false]);
    await pass(2 * MINUTE);

    expect(runs).toHaveLength(1);
  });

  it.each([
    { utcOffset: 120 },
    { timeZone: 'Africa/Maputo', unrefTimeout: true, threshold: 5_000, waitForCompletion: true },
  ])('works with the cron options %j', async (options) => {
    const Job = job(Cron('0 4 * * *', options), CATCH_UP);
    await beDownUntil(10, '02:30', Job);
    await start(Job);
    await pass(MINUTE);

    expect(await record()).toMatchObject({
      lastSuccess: { tick: on(10, '02:00') },
      nextDueAt: on(11, '02:00'),
    });
  });

  it('waits for the last hook of the start', async () => {
    const hook = gate();
    const Slow = { provide: 'slow', useValue: { onApplicationBootstrap: () => hook.passed } };
    await beDownUntil(10, '03:00', Nightly());
    const starting = start(Nightly(), Slow);
    await pass(MINUTE);
    await pass(MINUTE);
    hook.open();
    await starting;

    expect(runs).toEqual(['10T03:02']);
  });

  it.each([
    ['02:30', 1],
    ['04:01', 0],
  ])('runs a tick when the store is back at %s: %d times', async (time, count) => {
    await start(Nightly());
    await start(Nightly());
    locks.makeUnavailable();
    await passUntil(10, time);
    locks.makeFree();
    await passUntil(10, '05:00');

    expect(runs).toHaveLength(count);
  });

  it('waits until the key is free', async () => {
    await beDownUntil(10, '03:00', Nightly());
    const lease = await reader.acquire('job');
    await start(Nightly());
    await pass(MINUTE);
    await lease.release();
    await pass(MINUTE);

    expect(runs).toEqual(['10T03:01']);
  });

  it.each([
    ['02:40', '10T02:40'],
    ['02:20', '10T02:30'],
  ])('runs an interval that was due at 02:30, after a restart at %s', async (time, ran) => {
    const Job = () => job(Interval(HOUR), { catchUp: '30m' });
    await beDownUntil(10, time, Job());
    await start(Job());
    await passUntil(10, '03:10');

    expect(runs).toEqual([ran]);
  });

  it.each<[string, () => Promise<unknown>]>([
    ['without a record', () => passUntil(10, '03:00')],
    ['after the window', () => beDownUntil(10, '04:01', Nightly())],
    [
      'after a change of the schedule',
      () => beDownUntil(10, '03:00', job(Cron('45 1 * * *', { timeZone: 'UTC' }))),
    ],
    [
      'of the time when it was disabled',
      async () => {
        await stop(await start(Nightly()));
        await beDownUntil(10, '03:00', job(nightly({ disabled: true }), CATCH_UP));
      },
    ],
    [
      'of the time when it was stopped',
      async () => {
        const app = await start(Nightly());
        await cronOf(app).stop();
        await stop(app);
        await passUntil(10, '03:00');
      },
    ],
    [
      'that has failed, even if its claim is gone',
      async () => {
        const app = await start(job(nightly(), CATCH_UP, () => Promise.reject(new Error())));
        await passUntil(10, '03:00');
        await stop(app);
        await reader.forceRelease(locks.log[0].key);
      },
    ],
  ])('runs no tick %s', async (_, before) => {
    await before();
    await start(Nightly());
    await passUntil(10, '06:00');

    expect(runs).toEqual([]);
  });

  it('runs nothing on a server that has the job disabled, and leaves the tick to others', async () => {
    await beDownUntil(10, '03:00', Nightly());
    await start(job(nightly({ disabled: true }), CATCH_UP));
    await passUntil(10, '03:10');
    await start(Nightly());

    expect(runs).toEqual(['10T03:10']);
  });

  it('runs nothing during a shutdown', async () => {
    const hook = gate();
    const app = await start(Nightly(), { provide: 'slow', useValue: { onModuleDestroy: () => hook.passed } });
    locks.makeUnavailable();
    await passUntil(10, '02:05');
    const stopping = stop(app);
    await pass(1);
    locks.makeFree();
    await pass(MINUTE);
    hook.open();
    await stopping;

    expect(runs).toEqual([]);
  });

  it.each([
    [CATCH_UP, '2h', 1],
    [CATCH_UP, '121m', 0],
    [{}, '1m', 0],
  ])('is tested by fireTick: %j, %s late, runs %d times', async (options, late, count) => {
    const Job = job(nightly(), options);
    await fireTick([await start(Job), await start(Job)], Job, 'run', { late });

    expect(runs).toHaveLength(count);
    expect(await record()).toMatchObject({ nextDueAt: on(10, '02:00') });
    expect((await record()).lastRun?.outcome).toBe(count === 1 ? 'succeeded' : undefined);
  });

  it('is tested by fireTick without a scheduler', async () => {
    const Job = Nightly();
    const imports = [LockTestingModule.forTest({ locks })];
    apps.push(await (await Test.createTestingModule({ imports, providers: [Job] }).compile()).init());
    await fireTick(apps.slice(-1), Job, 'run', { late: '1h' });

    expect(runs).toHaveLength(1);
  });

  it('runs a tick that the change of the clocks has moved', async () => {
    const Job = () => job(Cron('30 2 * * *', { timeZone: 'America/New_York' }), CATCH_UP);
    await beDownUntil(14, '08:00', Job());
    await start(Job());

    expect(runs).toEqual(['14T08:00']);
    expect((await record()).nextDueAt).toEqual(on(15, '06:30'));
  });

  it('runs no tick after a pause of the process that outlasts its claim', async () => {
    await beDownUntil(10, '03:00', Nightly());
    const strategy = locks.nextStrategy();
    const acquire = strategy.acquire.bind(strategy);
    const claim = jest.spyOn(strategy, 'acquire').mockImplementationOnce((request) => {
      jest.setSystemTime(on(11, '02:20'));
      return acquire(request);
    });
    await startOn({ strategy: () => strategy }, Nightly());

    expect(claim).toHaveBeenCalled();
    expect(runs).toEqual([]);
  });

  it.each([
    [{ catchUp: 'soon' }, /Job.run: catchUp must be a number of milliseconds/],
    [{ catchUp: 0 }, /catchUp must be/],
    [{ catchUp: true }, /catchUp must be/],
    [{ catchUp: '25d' }, /catchUp must be/],
    [{ ...CATCH_UP, oncePerTick: false }, /Remove oncePerTick: false/],
    [{ ...CATCH_UP, whenUnavailable: 'run' }, /contradict/],
  ])('is refused as %j', (options, message) => {
    expect(() => job(nightly(), options)).toThrow(message);
  });

  it.each<[string, LockModuleSettings, () => MethodDecorator, RegExp]>([
    ['beyond the claim of a cron', {}, hourly, /outlasts the claim.*at most 4200000 ms/],
    ['beyond the shortest claim', {}, () => Cron('0 2,3 * * *'), /outlasts the claim/],
    ['beyond the claim of an interval', {}, () => Interval(HOUR), /outlasts the claim/],
    [
      "with the default whenUnavailable: 'run'",
      { defaults: { whenUnavailable: 'run' } },
      nightly,
      /defaults/,
    ],
    [
      'with a strategy that keeps no record',
      { strategy: ownStrategy() },
      nightly,
      /keeps no record.*one process only/,
    ],
  ])('fails the start %s', async (_, settings, schedule, message) => {
    await expect(startOn(settings, job(schedule(), CATCH_UP))).rejects.toThrow(message);
    expect(jest.getTimerCount()).toBe(0);
  });
});

describe('the start', () => {
  it.each<[object, object, RegExp]>([
    [{ catchUp: 2 }, {}, /catchUp: 2, which means 2 milliseconds/],
    [{ catchUp: '7200' }, {}, /catchUp: 7200,/],
    [{ holdAtMost: 3_600 }, {}, /holdAtMost: 3600,/],
    [{ oncePerTick: false, holdAtLeast: 30 }, {}, /holdAtLeast: 30,/],
    [{ holdAtMost: 18_000 }, {}, /holdAtMost: 18000,/],
    [{ waitTime: 5 }, {}, /waitTime: 5,/],
    [{ holdAtLeast: '24h' }, {}, /holdAtLeast that lasts until its next tick/],
    [{ catchUp: '5m' }, { initialDelay: HOUR }, /initialDelay that outlasts its catchUp/],
  ])('warns of %j with the cron options %j', async (options, ofCron, warning) => {
    await start(job(nightly(ofCron), options));
    expect(warnings(/Job\.run/)).toEqual([[expect.stringMatching(warning)]]);
  });

  it('is silent about durations that are meant', async () => {
    await start(
      job(nightly({ initialDelay: MINUTE }), {
        catchUp: HOUR,
        waitTime: '500ms',
        holdAtLeast: 0,
        holdAtMost: 30_000,
      }),
    );
    expect(warnings(/Job\.run/)).toEqual([]);
  });

  const [STARTS, REFUSED] = [/^starts$/, /Job\.run and Other\.run .*only one of them/];
  const endOfStart = (...providers: Provider[]) => start(...providers).then(() => 'starts', String);

  it.each([
    ['0 0 2 * * *', {}, REFUSED],
    ['0 2 * * *', { disabled: true }, STARTS],
    ['0 * * * *', {}, STARTS],
  ])('judges whether a second method of %s %j displaces the first', async (time, options, end) => {
    class Other extends job(Cron(time, { timeZone: 'UTC', ...options })) {}
    expect(await endOfStart(job(nightly()), Other)).toMatch(end);
  });

  it.each<[string, () => MethodDecorator, object, RegExp]>([
    ['the same ticks', hourly, {}, REFUSED],
    ['the same ticks and oncePerTick', hourly, { oncePerTick: true }, REFUSED],
    ['other ticks', () => Cron('30 * * * *', { timeZone: 'UTC' }), {}, STARTS],
    ['a disabled job', () => Cron('0 * * * *', { timeZone: 'UTC', disabled: true }), {}, STARTS],
  ])('looks at the key of a job with holdAtLeast beside %s', async (_, schedule, options, end) => {
    const held = { oncePerTick: false, holdAtLeast: '1m' };
    class Other extends job(schedule(), { ...held, ...options }) {}
    expect(await endOfStart(job(hourly(), held), Other)).toMatch(end);
  });

  it('warns of a holdAtMost without a unit that a job gets from the defaults', async () => {
    await startOn({ defaults: { holdAtMost: 3_600 } }, job(nightly()));
    expect(warnings(/defaults.* has holdAtMost: 3600, which means/)).toHaveLength(1);
  });

  it('warns of a strategy that keeps no records', async () => {
    await startOn({ strategy: ownStrategy() }, job(nightly()));
    expect(warnings(/Job\.run keeps no record.*one process only/)).toHaveLength(1);
  });
});
