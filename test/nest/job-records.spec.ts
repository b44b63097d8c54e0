import { hostname } from 'node:os';
import { Injectable, Logger, type INestApplicationContext, type Provider } from '@nestjs/common';
import { Cron, Interval, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { CronTime } from 'cron';
import {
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
import { jobStoreOf, type JobStore } from '../../libs/lock/src/contracts/job-store';
import { gate } from '../../libs/lock/src/testing/strategy-contract/checks';

// Servers in virtual time, on one store. test/e2e/job-records.e2e.spec.ts has processes and real stores.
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
  startWith(LockModule.forRoot(settings), providers);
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
    'shows a run that outlasts ticks as running, waitForCompletion: %s',
    async (waitForCompletion) => {
      const slow = gate();
      await start(job(Cron('* * * * *', { waitForCompletion }), {}, () => slow.passed));
      await passUntil(10, '01:36');
      expect(await record()).toMatchObject({
        status: 'fine',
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
      await beDownUntil(10, '03:00', job(schedule()));
      const { nextDueAt } = await record();
      await start(job(schedule()));
      expect(await record()).toMatchObject({ status: 'overdue', nextDueAt });
      await pass(DAY);

      expect((await record()).status).toBe('fine');
    },
  );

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

  it('counts a tick that an earlier release has claimed as served', async () => {
    const tick = on(10, '02:00').getTime();
    await beDownUntil(10, '02:00', job(nightly()));
    await reader.run(`@tick:${tick}-${tick + DAY}:job`, run, { holdAtLeast: DAY });
    await passUntil(10, '02:30');
    expect(await record()).toMatchObject({ status: 'fine', nextDueAt: on(11, '02:00') });
    await start(job(nightly(), CATCH_UP));
    await passUntil(10, '05:00');

    expect(runs).toEqual(['10T02:00']);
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
    expect(warn.mock.calls.filter(([line]) => /records of jobs/.test(String(line)))).toHaveLength(1);
  });

  it('lets the start, the job and the shut-down go on while its store hangs', async () => {
    jest.useRealTimers();
    const strategy = memoryLock()({ strategy: 'default', get: () => undefined as never });
    jest.spyOn(jobStoreOf(strategy) as JobStore, 'read').mockReturnValue(new Promise(() => undefined));
    const Job = job(nightly());
    const imports = [ScheduleModule.forRoot(), LockModule.forRoot({ strategy: () => strategy })];
    const app = await (await Test.createTestingModule({ imports, providers: [Job] }).compile()).init();
    await fireTick([app], Job, 'run');
    await app.close();

    expect(runs).toHaveLength(1);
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
    await expect(service.jobs({ strategy: 'default' })).rejects.toThrow(/keeps no record/);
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

  it('runs nothing during a shut-down', async () => {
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

  it.each([
    [{ catchUp: 'soon' }, /Job.run: catchUp must be a number of milliseconds/],
    [{ catchUp: true }, /catchUp must be/],
    [{ catchUp: '25d' }, /catchUp must be/],
    [{ ...CATCH_UP, oncePerTick: false }, /Add oncePerTick/],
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
    ['with a strategy that keeps no record', { strategy: ownStrategy() }, nightly, /keeps no record/],
  ])('fails the start %s', async (_, settings, schedule, message) => {
    await expect(startOn(settings, job(schedule(), CATCH_UP))).rejects.toThrow(message);
    expect(jest.getTimerCount()).toBe(0);
  });
});
