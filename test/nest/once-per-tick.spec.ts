import { setTimeout as sleep } from 'node:timers/promises';
import {
  Injectable,
  Logger,
  type DynamicModule,
  type INestApplicationContext,
  type Provider,
} from '@nestjs/common';
import { Cron, Interval, ScheduleModule, SchedulerRegistry, Timeout } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { CronTime } from 'cron';
import {
  DistributedLock,
  ExclusiveJob,
  LockEvents,
  LockModule,
  LockService,
  LockUnavailableError,
  memoryLock,
  type LockModuleSettings,
  type LockRequest,
  type LockStrategy,
} from 'nestjs-distributed-lock';
import { gate } from '../../libs/lock/src/testing/strategy-contract/checks';

// Servers in virtual time, on one store. test/e2e/ticks.e2e.spec.ts has processes and real stores.
const ONCE = { oncePerTick: true };
let store: LockStrategy;
let apps: INestApplicationContext[];
let runs: string[];
const run = async (): Promise<void> => void runs.push(new Date().toISOString());
const pass = (time: number): Promise<void> => jest.advanceTimersByTimeAsync(time);

beforeEach(() => {
  jest.useFakeTimers({
    now: new Date('2027-03-27T00:00:00.100Z'),
    doNotFake: ['nextTick', 'queueMicrotask'],
  });
  store = memoryLock()({ strategy: 'default', get: () => undefined as never });
  [apps, runs] = [[], []];
});
afterEach(async () => {
  jest.useRealTimers();
  for (const app of apps) await app.close();
  jest.restoreAllMocks();
});

async function start(
  providers: Provider[],
  settings: LockModuleSettings = {},
  more: DynamicModule[] = [],
): Promise<INestApplicationContext> {
  const imports = [
    ...more,
    ScheduleModule.forRoot(),
    LockModule.forRoot({ strategy: () => store, ...settings }),
  ];
  const app = await Test.createTestingModule({ imports, providers }).compile();
  app.useLogger(false);
  apps.push(await app.init());
  return app;
}

/** Three servers that start 100 ms after one another. */
async function startThree(...providers: Provider[]): Promise<void> {
  for (let server = 0; server < 3; server += 1) {
    await start(providers);
    await pass(100);
  }
}

function job(schedule: MethodDecorator, work = run, options: object = ONCE) {
  @Injectable()
  class Job {
    @schedule
    @ExclusiveJob('job', options)
    run(): Promise<void> {
      return work();
    }
  }
  return Job;
}

describe('a job with oncePerTick', () => {
  it('runs once per slot of its interval on three servers', async () => {
    await startThree(job(Interval(1_000)), { provide: 'A_TEXT', useValue: 'text' });
    await pass(12_000);

    expect(runs.map((time) => time.slice(17, 19))).toEqual(
      Array.from({ length: 12 }, (_, at) => String(at + 1).padStart(2, '0')),
    );
  });

  it('runs three times per slot without the option', async () => {
    await startThree(job(Interval(1_000), run, {}));
    await pass(12_000);

    expect(runs).toHaveLength(36);
  });

  it('runs at each instant of an uneven cron, also above @Cron', async () => {
    @Injectable()
    class Uneven {
      @ExclusiveJob('job', { oncePerTick: 'true' })
      @Cron('1,2,50 * * * * *')
      run(): Promise<void> {
        return run();
      }
    }
    await startThree(Uneven);
    await pass(63_000);

    expect(runs.map((time) => time.slice(14, 19))).toEqual(['00:01', '00:02', '00:50', '01:01', '01:02']);
  });

  it.each([
    [{ timeZone: 'Europe/Berlin' }, ['27T01:30', '28T01:00', '29T00:30']],
    [{ utcOffset: 345 }, ['27T20:45', '28T20:45', '29T20:45']],
  ])('follows the time zone %j through a change of the clocks', async (zone, expected) => {
    await startThree(job(Cron('30 2 * * *', zone)));
    await pass(3 * 86_400_000);

    expect(runs.map((time) => time.slice(8, 16))).toEqual(expected);
  });

  it('runs once at a date', async () => {
    await startThree(job(Cron(new Date('2027-03-27T00:00:05Z'))));
    await pass(10_000);

    expect(runs).toHaveLength(1);
  });

  it('skips the ticks that a server with a late clock fires', async () => {
    const Job = job(Cron('0 * * * * *'));
    const first = await start([Job]);
    await pass(180_000);
    first
      .get(SchedulerRegistry)
      .getCronJobs()
      .forEach((cron) => void cron.stop());

    jest.setSystemTime(Date.now() - 180_000);
    const skipped = jest.fn();
    (await start([Job])).get(LockEvents).on('skipped', skipped);
    await pass(240_000);

    expect(runs.map((time) => time.slice(14, 16))).toEqual(['01', '02', '03', '04']);
    expect(skipped.mock.calls).toEqual(
      Array(3).fill([expect.objectContaining({ key: 'job', label: 'Job.run' })]),
    );
  });

  it('does not repeat a run that throws', async () => {
    await startThree(job(Interval(1_000), () => run().then(() => Promise.reject(new Error('failed')))));
    await pass(3_000);

    expect(runs).toHaveLength(3);
  });

  it('skips ticks while its last run or its key is held', async () => {
    const slow = (): Promise<void> => run().then(() => new Promise((resolve) => setTimeout(resolve, 1_500)));
    await startThree(job(Cron('* * * * * *'), slow));
    await pass(4_400);
    const lease = await apps[0].get(LockService).acquire('job');
    await pass(2_000);
    await lease.release();
    await pass(2_000);

    expect(runs.map((time) => time.slice(17, 19))).toEqual(['01', '03', '07']);
  });

  it('runs manual calls, which use up no tick', async () => {
    const Job = job(Cron('* * * * * *', { name: 'named' }));
    const app = await start([Job]);
    const manually = async (): Promise<void> => {
      await app.get(Job).run();
      await app.get(SchedulerRegistry).getCronJob('named').fireOnTick();
      await pass(1);
    };

    await manually();
    await pass(1_000);
    await manually();
    await pass(1_000);

    expect(runs).toHaveLength(2 + 1 + 2 + 1);
  });

  it('runs once per tick in an application with two schedulers', async () => {
    const other = ScheduleModule.forRoot();
    await start([job(Cron('* * * * * *', { name: 'named' }))], {}, [other]);
    await pass(3_000);

    expect(runs).toHaveLength(3);
  });

  it('runs a tick that is due before its job is registered', async () => {
    jest.spyOn(console, 'warn').mockImplementation(() => undefined);
    jest.spyOn(CronTime.prototype, 'getTimeout').mockReturnValueOnce(-1);
    await start([job(Cron('* * * * * *'))]);
    await pass(1);

    expect(runs).toHaveLength(1);
  });

  it('runs the tick that it claims during a shut-down', async () => {
    const acquire = store.acquire.bind(store);
    const answer = gate();
    jest
      .spyOn(store, 'acquire')
      .mockImplementationOnce((request: LockRequest) => answer.passed.then(() => acquire(request)));
    const app = await start([job(Interval(1_000))]);
    await pass(1_000);
    jest.useRealTimers();

    const closing = app.close();
    await sleep(20);
    answer.open();
    await closing;

    expect(runs).toHaveLength(1);
  });

  it('is switched off by an override without decorators', async () => {
    @Injectable()
    class Off extends job(Interval(1_000)) {
      override async run(): Promise<void> {}
    }
    await start([Off]);
    await pass(2_000);

    expect(runs).toEqual([]);
  });

  it('follows a time that the application sets', async () => {
    await startThree(job(Cron('0 0 1 1 *', { name: 'named' })));
    for (const app of apps)
      app.get(SchedulerRegistry).getCronJob('named').setTime(new CronTime('*/2 * * * * *'));
    await pass(6_000);

    expect(runs).toHaveLength(3);
  });

  it('has ticks of its own for each key', async () => {
    class Tenant {
      constructor(readonly name: string) {}

      @Cron('* * * * * *')
      @ExclusiveJob('job:<this.name>', ONCE)
      async run(): Promise<void> {
        runs.push(this.name[0]);
      }
    }
    await startThree(
      ...['a', 'b'.repeat(1_020)].map((name) => ({ provide: name, useFactory: () => new Tenant(name) })),
    );
    await pass(2_000);

    expect(runs.sort()).toEqual(['a', 'a', 'b', 'b']);
  });

  it('tells apart the ticks of two schedules with one key', async () => {
    @Injectable()
    class Two {
      @Cron('0 * * * * *')
      @ExclusiveJob('job', { ...ONCE, waitTime: 5_000 })
      async first(): Promise<void> {
        runs.push('first');
      }

      @Cron('0 1 * * * *')
      @ExclusiveJob('job', { ...ONCE, waitTime: 5_000 })
      async second(): Promise<void> {
        runs.push('second');
      }
    }
    await startThree(Two);
    await pass(61_000);

    expect(runs.sort()).toEqual(['first', 'second']);
  });

  it.each([
    ['throw', 0],
    ['run', 1],
  ] as const)('obeys whenUnavailable: %s', async (whenUnavailable, times) => {
    jest.spyOn(store, 'acquire').mockRejectedValue(new LockUnavailableError('down'));
    const unavailable = jest.fn();
    const app = await start([job(Interval(1_000))], { defaults: { whenUnavailable } });
    app.get(LockEvents).on('unavailable', unavailable);
    await pass(1_000);

    expect(runs).toHaveLength(times);
    expect(unavailable.mock.calls).toMatchObject([[{ key: 'job', running: times === 1 }]]);
  });

  it.each([Timeout(5), () => undefined])('is refused without @Cron or @Interval', async (decorator) => {
    await expect(start([job(decorator)])).rejects.toThrow(
      /Job.run has oncePerTick, but no @Cron or @Interval/,
    );
  });

  it('is refused when the option is no switch', () => {
    expect(() => job(Interval(5), run, { oncePerTick: 'often' })).toThrow(
      /oncePerTick must be true or false/,
    );
  });
});

describe('an application without ScheduleModule', () => {
  const warningsOf = async (...providers: Provider[]): Promise<unknown[]> => {
    const warn = jest.spyOn(Logger.prototype, 'warn');
    const imports = [LockModule.forRoot({ strategy: () => store })];
    const app = await Test.createTestingModule({ imports, providers }).compile();
    app.useLogger(false);
    apps.push(await app.init());
    return warn.mock.calls.map(([line]): unknown => line);
  };

  it('gets one warning for all its jobs with oncePerTick', async () => {
    expect(await warningsOf(job(Cron('* * * * *')), job(Interval(1_000)))).toEqual([
      expect.stringMatching(/^No scheduler runs Job.run\b.*ScheduleModule.forRoot\(\)/),
    ]);
  });

  it('gets no warning without such a job', async () => {
    expect(await warningsOf(job(() => undefined, run, {}))).toEqual([]);
  });
});

describe('a scheduled job that can run twice in a tick', () => {
  const warningsOf = async (provider: Provider, settings?: LockModuleSettings): Promise<unknown[]> => {
    const warn = jest.spyOn(Logger.prototype, 'warn');
    await start([provider], settings);
    return warn.mock.calls.map(([line]): unknown => line);
  };

  it('is warned of at the start', async () => {
    @Injectable()
    class Jobs {
      @Interval(1_000)
      @ExclusiveJob('a')
      async skipping(): Promise<void> {}

      @DistributedLock('b')
      @Cron('* * * * *')
      async waiting(): Promise<void> {}

      @ExclusiveJob('c')
      async unscheduled(): Promise<void> {}
    }

    expect(await warningsOf(Jobs)).toEqual([
      expect.stringMatching(/^Jobs.skipping is scheduled.*oncePerTick/),
      expect.stringMatching(/^Jobs.waiting is scheduled/),
    ]);
  });

  it.each([
    [ONCE, {}],
    [{ holdAtLeast: 500 }, {}],
    [{}, { holdAtLeast: 500 }],
  ])('is not warned of with %j and the defaults %j', async (options, defaults) => {
    expect(await warningsOf(job(Interval(1_000), run, options), { defaults })).toEqual([]);
  });
});
