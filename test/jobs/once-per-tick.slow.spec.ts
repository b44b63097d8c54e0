import { setTimeout as sleep } from 'node:timers/promises';
import {
  Injectable,
  Logger,
  Module,
  type DynamicModule,
  type INestApplicationContext,
  type Provider,
} from '@nestjs/common';
import { Cron, Interval, ScheduleModule, SchedulerRegistry, Timeout } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { CronTime } from 'cron';
import {
  ExclusiveJob,
  LockBusyError,
  LockEvents,
  LockLostError,
  LockModule,
  LockService,
  LockUnavailableError,
  memoryLock,
  type LockModuleSettings,
  type LockRequest,
  type LockStrategy,
  type StrategyLease,
} from 'nestjs-distributed-lock';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';

// Servers in virtual time, on one store. test/jobs/ticks.e2e.slow.spec.ts has processes and real stores.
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

function job(schedule: MethodDecorator, work = run, options: object = {}) {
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

  it('runs three times per slot with oncePerTick: false', async () => {
    await startThree(job(Interval(1_000), run, { oncePerTick: false }));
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

  it.each(['a tick', 'a manual call'])('runs fireOnTick() after %s has outlasted a tick', async (first) => {
    const slow = gate();
    const options = { name: 'named', waitForCompletion: true };
    const Job = job(Cron('* * * * * *', options), () => run().then(() => slow.passed));
    const cron = (await start([Job])).get(SchedulerRegistry).getCronJob('named');
    if (first === 'a manual call') void cron.fireOnTick();
    await pass(1_000);
    // It claims the tick that the first server misses.
    await start([Job]);
    await pass(1_000);
    slow.open();
    await pass(1);

    await cron.fireOnTick();

    expect(runs).toHaveLength(2);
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

  it('runs the tick that it claims during a shutdown', async () => {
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
      @ExclusiveJob('job:<this.name>')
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
      @ExclusiveJob('job', { waitTime: 5_000 })
      async first(): Promise<void> {
        runs.push('first');
      }

      @Cron('0 1 * * * *')
      @ExclusiveJob('job', { waitTime: 5_000 })
      async second(): Promise<void> {
        runs.push('second');
      }
    }
    await startThree(Two);
    await pass(61_000);

    expect(runs.sort()).toEqual(['first', 'second']);
  });

  it.each([Timeout(5), () => undefined])(
    'is refused if written without @Cron or @Interval',
    async (decorator) => {
      await expect(start([job(decorator, run, { oncePerTick: true })])).rejects.toThrow(
        /Job.run has the option oncePerTick, but no @Cron or @Interval/,
      );
    },
  );

  it('is refused when the option is no switch', () => {
    expect(() => job(Interval(5), run, { oncePerTick: 'often' })).toThrow(
      /oncePerTick must be true or false/,
    );
  });
});

describe('a job with oncePerTick, when the clocks change', () => {
  const HOUR = 3_600_000;
  const NIGHTS = {
    'New York, forward': ['America/New_York', '2027-03-14T07:00Z'],
    'New York, back': ['America/New_York', '2027-11-07T06:00Z'],
    'Berlin, forward': ['Europe/Berlin', '2027-03-28T01:00Z'],
    'Berlin, back': ['Europe/Berlin', '2027-10-31T01:00Z'],
    'Lord Howe, forward': ['Australia/Lord_Howe', '2027-10-02T15:30Z'],
    'Lord Howe, back': ['Australia/Lord_Howe', '2027-04-03T15:00Z'],
    'Adelaide, forward': ['Australia/Adelaide', '2027-10-02T16:30Z'],
    'Adelaide, back': ['Australia/Adelaide', '2027-04-03T16:30Z'],
    'Santiago, back': ['America/Santiago', '2027-04-04T03:00Z'],
  } as const;
  type Night = keyof typeof NIGHTS;

  /** The runs on the clocks of the zone. A star marks those after the change. */
  function timesIn(night: Night): string {
    const [timeZone, change] = NIGHTS[night];
    const clock = new Intl.DateTimeFormat('en-GB', { timeZone, timeStyle: 'short' });
    const dates = runs.map((time) => new Date(time));
    return dates.map((date) => clock.format(date) + (date >= new Date(change) ? '*' : '')).join(' ');
  }

  it.each<[Night, string, string]>([
    ['New York, back', '0 2 * * *', '02:00*'],
    ['New York, back', '30 2 * * *', '02:30*'],
    ['New York, back', '30 1 * * *', '01:30'],
    ['New York, back', '0 1,2 * * *', '01:00 02:00*'],
    ['New York, back', '0 */2 * * *', '00:00 02:00*'],
    ['New York, back', '*/20 2 * * *', '02:00* 02:20* 02:40*'],
    ['New York, back', '0 * * * *', '00:00 01:00 01:00* 02:00* 03:00*'],
    ['New York, back', '*/30 1-2 * * *', '01:00 01:30 01:00* 01:30* 02:00* 02:30*'],
    ['New York, forward', '0 2 * * *', '03:00*'],
    ['New York, forward', '30 2 * * *', '03:00*'],
    ['New York, forward', '30 1 * * *', '01:30'],
    ['New York, forward', '0 * * * *', '00:00 01:00 03:00* 04:00* 05:00*'],
    ['Berlin, back', '0 3 * * *', '03:00*'],
    ['Berlin, back', '30 2 * * *', '02:30'],
    ['Berlin, back', '0 * * * *', '01:00 02:00 02:00* 03:00* 04:00*'],
    ['Berlin, forward', '30 2 * * *', '03:00*'],
    ['Berlin, forward', '30 2,3 * * *', '03:00* 03:30*'],
    ['Lord Howe, back', '0 2 * * *', '02:00*'],
    ['Lord Howe, back', '30 2 * * *', '02:30*'],
    ['Lord Howe, back', '45 1 * * *', '01:45'],
    ['Lord Howe, back', '0 * * * *', '00:00 01:00 02:00* 03:00*'],
    ['Lord Howe, forward', '0 2 * * *', '02:30*'],
    ['Lord Howe, forward', '15 2 * * *', '02:45*'],
    ['Lord Howe, forward', '30 2 * * *', '02:30*'],
    ['Lord Howe, forward', '0 3 * * *', '03:00*'],
    ['Lord Howe, forward', '0 * * * *', '00:00 01:00 02:30* 03:00* 04:00*'],
    ['Adelaide, back', '30 3 * * *', '03:30*'],
    ['Adelaide, forward', '30 2 * * *', '03:30*'],
    ['Santiago, back', '0 0 * * *', '00:00*'],
  ])('%s: runs "%s" at %s', async (night, expression, expected) => {
    const [timeZone, change] = NIGHTS[night];
    jest.setSystemTime(Date.parse(change) - 2.2 * HOUR);
    await startThree(job(Cron(expression, { timeZone })));
    await pass(4.4 * HOUR);

    expect(timesIn(night)).toBe(expected);
  });

  it.each(Object.keys(NIGHTS) as Night[])('%s: runs every quarter of an hour', async (night) => {
    const [timeZone, change] = NIGHTS[night];
    jest.setSystemTime(Date.parse(change) - 2.1 * HOUR);
    await startThree(job(Cron('*/15 * * * *', { timeZone })));
    await pass(4.2 * HOUR);

    const quarters = runs.map((time) => Math.floor((Date.parse(time) - Date.parse(change)) / (HOUR / 4)));
    expect(quarters).toEqual(Array.from({ length: 17 }, (_, index) => index - 8));
  });

  it.each<[Night, string, string]>([
    ['New York, back', '30 1 * * *', '01:30'],
    ['Berlin, back', '30 2 * * *', '02:30'],
    ['Berlin, back', '20,40 2 * * *', '02:20 02:40'],
    ['Lord Howe, back', '45 1 * * *', '01:45'],
  ])('%s: does not repeat "%s" on a server that starts then', async (night, expression, expected) => {
    const [timeZone, change] = NIGHTS[night];
    const Job = job(Cron(expression, { timeZone }));
    jest.setSystemTime(Date.parse(change) - HOUR);
    await start([Job]);
    await pass(1.1 * HOUR);
    await start([Job]);
    await pass(2 * HOUR);

    expect(timesIn(night)).toBe(expected);
  });

  it('ignores the change with a utcOffset', async () => {
    jest.setSystemTime(Date.parse('2027-11-07T04:00Z'));
    await startThree(job(Cron('0 2 * * *', { utcOffset: -240 })));
    await pass(5 * HOUR);

    expect(runs.map((time) => time.slice(11, 16))).toEqual(['06:00']);
  });

  it('claims the keys that the last release claims', async () => {
    const acquire = jest.spyOn(store, 'acquire');
    jest.setSystemTime(Date.parse('2027-11-06T05:00Z'));
    await start([job(Cron('0 2 * * *', { timeZone: 'America/New_York' }))]);
    await pass(27 * HOUR);

    const claim = (at: string, until: string): string => `@tick:${Date.parse(at)}-${Date.parse(until)}:job`;
    expect(acquire.mock.calls.map(([{ key }]: [LockRequest]) => key)).toEqual([
      claim('2027-11-06T06:00Z', '2027-11-07T06:00Z'),
      'job',
      claim('2027-11-07T07:00Z', '2027-11-08T07:00Z'),
      'job',
    ]);
  });
});

describe('a job with oncePerTick, while the store is unavailable', () => {
  const HOURLY = Cron('1 0 * * * *');
  let isDown: boolean;
  /** The seconds of the tries, with the key of each. */
  let tries: [second: number, key: string][];
  let acquire: (request: LockRequest) => Promise<StrategyLease>;

  beforeEach(() => {
    [isDown, tries] = [true, []];
    acquire = store.acquire.bind(store);
    jest.spyOn(store, 'acquire').mockImplementation((request: LockRequest) => {
      tries.push([(Date.now() % 3_600_000) / 1_000, request.key]);
      return isDown ? Promise.reject(new LockUnavailableError('down')) : acquire(request);
    });
  });

  function eventsOf(app: INestApplicationContext): string[] {
    const names: string[] = [];
    for (const name of ['skipped', 'unavailable'] as const)
      app.get(LockEvents).on(name, () => names.push(name));
    return names;
  }

  it.each([
    ['@Cron', HOURLY],
    ['@Cron with a date', Cron(new Date('2027-03-27T00:00:01Z'))],
  ])('runs once when the store wakes after 8 seconds: %s', async (_name, schedule) => {
    await startThree(job(schedule));
    const events = apps.map(eventsOf);
    await pass(9_000);
    isDown = false;
    await pass(60_000);

    expect(runs).toHaveLength(1);
    expect(events.flat()).toEqual(['skipped', 'skipped']);
  });

  it('gives up after a minute, and reports that once', async () => {
    const events = eventsOf(await start([job(HOURLY)]));
    await pass(600_000);

    expect(Math.max(...tries.map(([second]) => second))).toBeCloseTo(60.5, 0);
    expect(events).toEqual(['unavailable']);
  });

  it.each([Cron('*/5 * * * * *'), Interval(5_000)])('never tries into the next tick', async (schedule) => {
    await start([job(schedule)]);
    await pass(14_700);
    isDown = false;
    await pass(2_000);

    const lastTry = tries.findLast(([, key]) => key === tries[0][1]);
    expect(Math.floor(Number(lastTry?.[0]))).toBe(9);
    expect(runs.map((time) => time.slice(17, 19))).toEqual(['15']);
  });

  it('does not try again after a pause beyond the next tick', async () => {
    await start([job(HOURLY)]);
    await pass(2_000);
    isDown = false;
    jest.setSystemTime(Date.now() + 3_600_000);
    await pass(2_000);

    expect(runs).toEqual([]);
  });

  it('runs when its own unanswered try has expired in the store', async () => {
    await start([job(HOURLY)]);
    await pass(950);
    const unanswered = await acquire({ key: tries[0][1], waitTime: 0, ttl: 10_000, holdAtLeast: 10_000 });
    await unanswered.release();
    isDown = false;
    await pass(20_000);

    expect(runs).toHaveLength(1);
  });

  it('runs when the transaction of its first claim is lost', async () => {
    isDown = false;
    const transaction = { commit: () => Promise.reject(new LockLostError('the connection broke')) };
    const lease = { transaction, release: () => Promise.resolve() };
    jest.spyOn(store, 'acquire').mockResolvedValueOnce(lease as never);
    await start([job(HOURLY)]);
    await pass(2_000);

    expect(runs).toHaveLength(1);
  });

  it('stops trying at the shutdown, and reports the tick', async () => {
    const app = await start([job(HOURLY)]);
    const events = eventsOf(app);
    await pass(3_000);
    const before = tries.length;
    isDown = false;
    // The fake timer of the pause never fires from here on.
    jest.useRealTimers();
    await app.close();

    expect(before).toBeGreaterThan(1);
    expect([tries.length, runs, events]).toEqual([before, [], ['unavailable']]);
  });

  it("runs at once with whenUnavailable: 'run'", async () => {
    const app = await start([job(HOURLY)], { defaults: { whenUnavailable: 'run' } });
    const unavailable = jest.fn();
    app.get(LockEvents).on('unavailable', unavailable);
    await pass(910);

    expect(runs).toHaveLength(1);
    expect(unavailable.mock.calls).toMatchObject([[{ key: 'job', running: true }]]);
  });
});

/** Returns the warnings from now on that match. */
function watchWarnings(pattern: RegExp): () => string[] {
  const warn = jest.spyOn(Logger.prototype, 'warn');
  return () => warn.mock.calls.map(([line]) => String(line)).filter((line) => pattern.test(line));
}

describe.each([
  ['its claim', /^@tick/],
  ['its key', /^job/],
])('a job with oncePerTick, while a grace period closes %s', (_, closed) => {
  const HOURLY = Cron('1 0 * * * *');
  let opensAt: number;
  let lostTicks: () => string[];

  beforeEach(() => {
    opensAt = Date.now() + 100_000;
    lostTicks = watchWarnings(/^Job.run gives up its tick.*grace period/);
    const acquire = store.acquire.bind(store);
    jest.spyOn(store, 'acquire').mockImplementation((request: LockRequest) => {
      const remainingGracePeriod = opensAt - Date.now();
      if (remainingGracePeriod <= 0 || !closed.test(request.key)) return acquire(request);
      return Promise.reject(new LockBusyError({ key: request.key, waited: 0, remainingGracePeriod }));
    });
  });

  it.each([{}, { whenUnavailable: 'run' }, { catchUp: '10m' }])(
    'runs once, late, with %j',
    async (options) => {
      opensAt = Date.now() + 45_000;
      await startThree(job(HOURLY, run, options));
      await pass(120_000);

      expect([runs.length, lostTicks()]).toEqual([1, []]);
    },
  );

  it.each([
    ['after a minute', HOURLY, 120_000],
    ['at its next tick', Cron('1,5 0 * * * *'), 5_000],
  ])('gives up %s, and says so', async (_when, schedule, time) => {
    await start([job(schedule)]);
    await pass(time);

    expect([runs, lostTicks().length]).toEqual([[], 1]);
  });

  it('gives up at the shutdown, and says so', async () => {
    const app = await start([job(HOURLY)]);
    await pass(3_000);
    jest.useRealTimers();
    await app.close();

    expect([runs, lostTicks().length]).toEqual([[], 1]);
  });
});

describe.each([
  ['@Cron', Cron('*/2 * * * *')],
  ['waitForCompletion', Cron('*/2 * * * *', { waitForCompletion: true })],
  ['@Interval', Interval(120_000)],
])('a job without oncePerTick, with %s', (_, schedule) => {
  it.each([
    [900_000, {}, 1],
    [170_000, {}, 0],
    [900_000, { holdAtMost: '1h' }, 0],
  ])('whose run takes %i ms with %j gets %i warnings', async (time, options, count) => {
    const hangs = watchWarnings(/^Job.run is still running/);
    const work = async (): Promise<void> => {
      if (runs.push('run') === 1) await new Promise((resolve) => setTimeout(resolve, time));
    };
    await startThree(job(schedule, work, { oncePerTick: false, holdAtLeast: '1s', ...options }));
    await pass(1_230_000);

    expect(hangs()).toHaveLength(count);
    expect(runs.length).toBeGreaterThan(1);
  });
});

describe('a server inside a slow onModuleDestroy', () => {
  @Module({})
  class Feature {}

  it.each(['the root module', 'an imported module', 'a global module'])(
    'of %s leaves ticks to another server, and runs manual calls',
    async (place) => {
      const [entered, leave] = [gate(), gate()];
      const slow = { provide: 'SLOW', useValue: { onModuleDestroy: () => (entered.open(), leave.passed) } };
      const feature = { module: Feature, providers: [slow], global: place === 'a global module' };
      const named = (name: string) => job(Interval(1_000), async () => void runs.push(name));
      const Leaving = named('leaving');
      const leaving = await (place === 'the root module'
        ? start([Leaving, slow])
        : start([Leaving], {}, [feature]));
      await pass(100);
      await start([named('staying')]);
      await pass(1_000);

      const closing = leaving.close();
      await entered.passed;
      await pass(2_000);
      await leaving.get(Leaving).run();
      leave.open();
      await closing;

      expect(runs).toEqual(['leaving', 'staying', 'staying', 'leaving']);
    },
  );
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

describe('a tick whose key is held', () => {
  let skips: string[];
  beforeEach(() => {
    skips = [];
    jest
      .spyOn(Logger.prototype, 'warn')
      .mockImplementation((line: string) => void (line.includes('skips its tick') && skips.push(line)));
  });

  let held: { release(): Promise<unknown> };
  const hold = async () => (held = await apps[0].get(LockService).acquire('job', { ttl: '1h' }));
  // Otherwise the shutdown waits 10 seconds for it.
  afterEach(() => held.release());

  function other(time: string, key: string | string[], options = {}) {
    @Injectable()
    class Other {
      @Cron(time, options)
      @ExclusiveJob(key)
      async run(): Promise<void> {}
    }
    return Other;
  }

  it.each([
    ['an hourly cron', Cron('0 0 * * * *', { timeZone: 'UTC' })],
    ['an hourly interval', Interval(3_600_000)],
  ])('is logged by one server for each tick of %s', async (_, schedule) => {
    await startThree(job(schedule));
    await hold();
    await pass(7_201_000);
    expect(skips).toEqual([expect.stringContaining('T01:00:00'), expect.stringContaining('T02:00:00')]);
  });

  it.each([['job'], ['JOB'], [['job', 'more']]])(
    'is logged if a more frequent job has the key %j',
    async (key) => {
      await startThree(job(Cron('0 * * * * *')), other('5,25,45 * * * * *', key));
      await hold();
      await pass(61_000);
      expect(skips).toEqual([expect.stringMatching(/^Job\.run skips .* because "job" is held/)]);
    },
  );

  it('is logged if a job with the same key is as frequent', async () => {
    await startThree(job(Cron('0 * * * * *')), other('30 * * * * *', 'job'));
    await hold();
    await pass(61_000);
    expect(skips).toContainEqual(expect.stringMatching(/^Job\.run skips /));
  });

  it.each([
    ['alone', []],
    ['beside a job of another key', [other('* * * * * *', 'other')]],
    ['beside a rarer job', [other('0 30 * * * *', 'job')]],
    ['beside a job that is switched off', [other('* * * * * *', 'job', { disabled: true })]],
  ])('is not logged for a frequent job %s', async (_, others) => {
    await startThree(job(Cron('0 * * * * *')), ...others);
    await hold();
    await pass(181_000);
    expect([runs, skips]).toEqual([[], []]);
  });

  it('is not logged by a server that has no claim, because another may run it', async () => {
    await start([job(Cron('0 0 * * * *'), run, { whenUnavailable: 'run' })]);
    await hold();
    const acquire = jest.spyOn(store, 'acquire').mockRejectedValueOnce(new LockUnavailableError('down'));
    await pass(3_601_000);
    expect([acquire.mock.calls.length, runs, skips]).toEqual([2, [], []]);
  });
});

describe('two jobs with one key', () => {
  const DAY = 86_400_000;
  const at = (time: string, name?: string) => job(Cron(time, { timeZone: 'UTC', name }));

  it.each([0, 1, 2, 3, 4, 5, 6])('are refused at a start on day %i of the week', async (day) => {
    jest.setSystemTime(Date.now() + day * DAY);
    await expect(start([at('0 2 * * *'), at('0 2 * * 1-5')])).rejects.toThrow('same ticks');
  });

  it('fail each common tick after setTime()', async () => {
    const error = jest.spyOn(Logger.prototype, 'error');
    const app = await start([at('0 2 * * *'), at('0 3 * * *', 'moved')]);
    app.get(SchedulerRegistry).getCronJob('moved').setTime(new CronTime('0 2 * * *', 'UTC'));
    await pass(3 * DAY);
    expect(error.mock.calls.map(String)).toEqual(Array(3).fill(expect.stringContaining('same ticks')));
    expect(runs).toHaveLength(3);
  });

  it.each(['1 2 * * 1-5', '0 2 * * 1', '0 2,14 * * *'])('run as a nightly one and "%s"', async (time) => {
    const error = jest.spyOn(Logger.prototype, 'error');
    const Nightly = at('0 2 * * *');
    await start([Nightly, { provide: 'again', useClass: Nightly }, at(time)]);
    await pass(7 * DAY);
    expect(error).not.toHaveBeenCalled();
  });
});
