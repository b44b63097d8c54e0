/** Which scheduled methods run once per tick, and which the start refuses. Two servers share a real Redis. */
import { randomUUID } from 'node:crypto';
import type { Provider, Type } from '@nestjs/common';
import { Cron, Interval, ScheduleModule, Timeout } from '@nestjs/schedule';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  ExclusiveJob,
  LockModule,
  LockService,
  memoryLock,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { fireTick, LockTestingModule, replaceLocks, TestLocks } from 'nestjs-distributed-lock/testing';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';

let server: SharedServer;
let prefix: string;
let runs: string[];
const apps: TestingModule[] = [];

beforeAll(async () => (server = await sharedRedis()));
beforeEach(() => ([prefix, runs] = [`${randomUUID()}:`, []]));
afterEach(async () => {
  await Promise.all(apps.splice(0).map((app) => app.close()));
});
afterAll(() => server.stop());

function builderOf(providers: Provider[], defaults: LockModuleSettings['defaults'] = {}) {
  const locks = LockModule.forRoot({ strategy: redisLock({ url: server.url, prefix }), defaults });
  return Test.createTestingModule({ imports: [ScheduleModule.forRoot(), locks], providers });
}

async function startTwo(providers: Provider[], defaults?: LockModuleSettings['defaults']): Promise<void> {
  while (apps.length < 2) apps.push(await (await builderOf(providers, defaults).compile()).init());
}

type Job = Type<{ run(): Promise<void> }>;

/** The decorators are listed from top to bottom. */
function decorated(Class: Job, decorators: readonly unknown[]): Job {
  const prototype = Class.prototype as object;
  const descriptor = Object.getOwnPropertyDescriptor(prototype, 'run');
  const result = Reflect.decorate(decorators as MethodDecorator[], prototype, 'run', descriptor);
  Object.defineProperty(prototype, 'run', result);
  return Class;
}

function job(...decorators: unknown[]): Job {
  class Report {
    async run(): Promise<void> {
      runs.push(this.constructor.name);
    }
  }
  return decorated(Report, decorators);
}

function extending(Parent: Job, ...decorators: unknown[]): Job {
  class Extending extends Parent {
    override run(): Promise<void> {
      return super.run();
    }
  }
  return decorated(Extending, decorators);
}

function replacing(Parent: Job, ...decorators: unknown[]): Job {
  class Replacing extends Parent {
    override async run(): Promise<void> {
      runs.push('Replacing');
    }
  }
  return decorated(Replacing, decorators);
}

/** Wraps a method and copies its metadata, as `@SentryCron` does. */
function monitor(_target: object, _key: string, descriptor: PropertyDescriptor): void {
  const method = descriptor.value as (...args: unknown[]) => unknown;
  descriptor.value = function (this: unknown, ...args: unknown[]) {
    return method.apply(this, args);
  };
  for (const name of Reflect.getMetadataKeys(method) as unknown[])
    Reflect.defineMetadata(name, Reflect.getMetadata(name, method), descriptor.value as object);
}

/** None of these fires during a test. */
const NEVER = Cron('0 2 29 2 *', { timeZone: 'UTC' });
const RARELY = Interval(2_000_000_000);
const LATE = Timeout(2_000_000_000);

const TOMORROW = Math.ceil(Date.now() / 1_000) * 1_000 + 86_400_000;
const WRITTEN_DATE = Cron(new Date(TOMORROW));
/** As `new Date(Date.now() + delay)` gives it. */
const COUNTED_DATE = Cron(new Date(TOMORROW + 123));

const exclusive = (options = {}, key: string | string[] = 'report') => ExclusiveJob(key, options);
const lock = (options = {}, key = 'stock') => DistributedLock(key, options);

type Case = [title: string, Job: Job, defaults?: LockModuleSettings['defaults']];

async function runsOfOneTick([, Job, defaults]: Case): Promise<number> {
  await startTwo([Job], defaults);
  await fireTick(apps, Job, 'run');
  return runs.length;
}

/** Jest would pass its callback in place of a missing third element. */
const titled = (cases: Case[]): [string, Case][] => cases.map((each) => [each[0], each]);

describe('a scheduled method', () => {
  it('runs once per second of a real @Cron', async () => {
    const startedAt = Date.now();
    await startTwo([job(Cron('* * * * * *'), exclusive({ waitTime: '1m' }, 'clock'))]);
    await eventually('it has run four times', () => runs.length >= 4);
    expect(runs.length).toBeLessThanOrEqual(Math.ceil((Date.now() - startedAt) / 1_000));
    expect(await apps[0].get(LockService).jobs()).toMatchObject([{ key: 'clock' }]);
  });

  it.each(
    titled([
      ['@Cron above it', job(NEVER, exclusive())],
      ['@Cron below it', job(exclusive(), NEVER)],
      ['@Interval', job(RARELY, exclusive())],
      ['a date in whole seconds', job(WRITTEN_DATE, exclusive())],
      ['a monitor at each place', job(monitor, NEVER, monitor, exclusive(), monitor)],
      ['a second lock below', job(NEVER, exclusive(), lock())],
      ['a second lock above', job(NEVER, lock(), exclusive())],
      ['a semaphore below', job(NEVER, exclusive(), lock({ limit: 2 }))],
      ['a waitTime beyond its holdAtLeast', job(NEVER, exclusive({ holdAtLeast: '1ms', waitTime: '1m' }))],
      ['a default holdAtLeast of 0', job(NEVER, exclusive()), { holdAtLeast: 0 }],
      ['holdAtLeast: 0 and catchUp', job(NEVER, exclusive({ holdAtLeast: 0, catchUp: '1h' }))],
      ['all of it inherited', class Heir extends job(NEVER, exclusive()) {}],
      ['the schedule on an override', extending(job(exclusive()), NEVER)],
      ['the schedule and a lock on an override', extending(job(exclusive()), NEVER, lock())],
      ['an override that forgets the lock', replacing(job(NEVER, exclusive()), NEVER)],
      [
        'a parent that opts out',
        replacing(job(NEVER, exclusive({ oncePerTick: false })), NEVER, exclusive()),
      ],
      ['a parent with @DistributedLock', extending(job(NEVER, lock()), NEVER, exclusive())],
    ]),
  )('runs once per tick with @ExclusiveJob and %s', async (_title, given) => {
    expect(await runsOfOneTick(given)).toBe(1);
  });

  it.each(
    titled([
      ['its own', job(NEVER, lock({ whenBusy: 'skip', holdAtLeast: '1h' }))],
      ['a default', job(NEVER, lock({ whenBusy: 'skip' })), { holdAtLeast: '1h' }],
      ["the upper lock's", job(NEVER, lock({ whenBusy: 'skip', holdAtLeast: '1h' }, 'report'), lock())],
      [
        'a date with milliseconds and its',
        job(COUNTED_DATE, exclusive({ holdAtLeast: '1h', oncePerTick: false })),
      ],
      ['@Timeout and its', job(LATE, exclusive({ holdAtLeast: '1h' }), lock())],
    ]),
  )('runs once by %s holdAtLeast', async (_title, given) => {
    expect(await runsOfOneTick(given)).toBe(1);
  });

  it.each(
    titled([
      ['oncePerTick: false', job(NEVER, exclusive({ oncePerTick: false, waitTime: '1m' }), lock())],
      ['holdAtLeast: 0 on @ExclusiveJob', job(NEVER, exclusive({ holdAtLeast: '0', waitTime: '1m' }))],
      ['holdAtLeast: 0 on one of two locks', job(NEVER, lock({ holdAtLeast: 0 }, 'report'), lock())],
      ['a limit', job(NEVER, lock({ limit: 2, whenBusy: 'skip' }))],
      ['shared', job(NEVER, lock({ shared: true }))],
      ['@Timeout and @DistributedLock', job(LATE, lock())],
      ['an override that drops a plain lock', replacing(job(lock()), NEVER)],
      ['an override that opts out', replacing(job(NEVER, exclusive()), NEVER, lock({ holdAtLeast: 0 }))],
    ]),
  )('runs on each server with %s', async (_title, given) => {
    expect(await runsOfOneTick(given)).toBe(2);
  });

  it.each(
    titled([
      ['@Cron above @DistributedLock', job(NEVER, lock())],
      ['@Interval below @DistributedLock', job(lock({ whenBusy: 'skip' }), RARELY)],
      ['a monitor between them', job(NEVER, monitor, lock())],
      ['limit: 1', job(NEVER, lock({ limit: 1 }))],
      ['a semaphore above the lock', job(NEVER, lock({ limit: 2 }, 'api'), lock())],
      ['a default holdAtLeast of 0', job(NEVER, lock()), { holdAtLeast: 0 }],
      ['a default holdAtLeast that others outwait', job(NEVER, lock()), { holdAtLeast: '1s' }],
      ['a holdAtLeast that others outwait', job(NEVER, lock({ holdAtLeast: '3s' }))],
      ['the schedule on an override', extending(job(lock()), NEVER)],
      ['a plain lock in place of a job', replacing(job(NEVER, exclusive()), NEVER, lock())],
      ['@Timeout and @ExclusiveJob', job(LATE, exclusive())],
    ]),
  )('fails the start with %s', async (_title, [, Job, defaults]) => {
    await expect(startTwo([Job], defaults)).rejects.toThrow('would run once per server');
  });

  it.each([{}, { holdAtLeast: '1h' }])(
    'fails the start with %j at a date with milliseconds',
    async (options) => {
      await expect(startTwo([job(COUNTED_DATE, exclusive(options))])).rejects.toThrow(
        /Report.run has @Cron with a date that has milliseconds.*oncePerTick: false.*whole seconds/,
      );
    },
  );

  it('is told to keep its lock if each server must run it', async () => {
    await expect(startTwo([job(NEVER, lock())])).rejects.toThrow(
      'keep @DistributedLock and add holdAtLeast: 0',
    );
  });

  it('starts with @DistributedLock if its schedule is disabled', async () => {
    await startTwo([job(Cron('* * * * * *', { disabled: true }), lock())]);
    expect(apps).toHaveLength(2);
  });

  it('starts under memoryLock(), which has no second server', async () => {
    const providers = [
      job(NEVER, lock()),
      job(exclusive()),
      job(COUNTED_DATE, exclusive({}, 'once')),
      job(
        NEVER,
        DistributedLock(() => 'stats'),
      ),
    ];
    const imports = [ScheduleModule.forRoot(), LockModule.forRoot({ strategy: memoryLock() })];
    apps.push(await (await Test.createTestingModule({ imports, providers }).compile()).init());
    await fireTick(apps, providers[0], 'run');
    expect(runs).toHaveLength(1);
  });

  it('is switched off by an override without a schedule', async () => {
    await startTwo([replacing(job(NEVER, lock())), replacing(job(NEVER, exclusive({ catchUp: '1h' })))]);
    expect(await apps[0].get(LockService).jobs()).toEqual([]);
  });

  it('is shown with the lock that its key is stored as', async () => {
    await runsOfOneTick(['', job(NEVER, exclusive({}, 'report:EU'))]);
    const picture = await apps[0].get(LockWatch).lock('report:eu');
    expect(picture?.jobs).toMatchObject([{ schedule: '0 2 29 2 * (UTC)' }]);
  });

  it.each([
    ['report:EU', {}],
    ['report:eu', { normalize: true }],
  ])('has the key %s in its record, as releases share it, with %j', async (key, options) => {
    class Regional extends job(NEVER, exclusive(options, 'report:<this.region>')) {
      readonly region = 'EU';
    }
    await runsOfOneTick(['', Regional]);
    expect(await apps[0].get(LockService).jobs()).toMatchObject([{ key }]);
  });
});

describe('@ExclusiveJob without a schedule', () => {
  it('fails the start, and names the cures', async () => {
    await expect(startTwo([job(exclusive())])).rejects.toThrow(
      /without @Cron or @Interval.*Move @ExclusiveJob.*holdAtLeast.*oncePerTick: false/,
    );
  });

  it.each([
    [1, { holdAtLeast: '1h' }],
    [2, { oncePerTick: false }],
  ])('runs %d of two calls with %j', async (count, options) => {
    const Job = job(exclusive(options));
    await startTwo([Job]);
    for (const app of apps) await app.get(Job).run();
    expect(runs).toHaveLength(count);
  });
});

describe('a job whose key comes from a decorator above it', () => {
  function forEachTenant(_target: object, _key: string, descriptor: PropertyDescriptor): void {
    const method = descriptor.value as (tenant: string) => unknown;
    descriptor.value = async function (this: unknown) {
      for (const tenant of ['a', 'b']) await method.call(this, tenant);
    };
  }
  const perTenant = (options = {}, key: unknown = 'report:<0>') =>
    job(NEVER, forEachTenant, exclusive(options, key as string));

  it.each([
    ['a template', perTenant()],
    ['a function', perTenant({}, (tenant: string) => `report:${tenant}`)],
    ['holdAtLeast', perTenant({ holdAtLeast: '1h' })],
  ])('runs once per tick and tenant with %s', async (_title, Job) => {
    expect(await runsOfOneTick(['', Job])).toBe(2);
  });

  it('has a record under its template', async () => {
    await runsOfOneTick(['', perTenant()]);
    expect(await apps[0].get(LockService).jobs()).toMatchObject([{ key: 'report:<0>' }]);
  });

  it('is told to do without catchUp', async () => {
    await expect(runsOfOneTick(['', perTenant({ catchUp: '1h' })])).rejects.toThrow('remove catchUp');
  });
});

describe('a scheduled method in a test', () => {
  it('starts and runs each direct call without a scheduler', async () => {
    const providers = [job(NEVER, lock()), job(NEVER, exclusive()), job(LATE, exclusive())];
    const imports = [LockTestingModule.forTest()];
    apps.push(await (await Test.createTestingModule({ imports, providers }).compile()).init());
    for (const Job of [...providers, ...providers]) await apps[0].get(Job).run();
    expect(runs).toHaveLength(6);
  });

  it('runs once per tick under replaceLocks', async () => {
    const [Job, locks] = [job(NEVER, exclusive()), new TestLocks()];
    for (const builder of [builderOf([Job]), builderOf([Job])]) {
      replaceLocks(builder, locks);
      apps.push(await (await builder.compile()).init());
    }
    await fireTick(apps, Job, 'run');
    expect(runs).toHaveLength(1);
  });
});

describe('two jobs with the same ticks', () => {
  const WAITS = { waitTime: '1m' };
  const EACH = { oncePerTick: false };

  function pair(first: unknown[], second: unknown[], schedule = NEVER): Job[] {
    return [class First extends job(schedule, ...first) {}, class Second extends job(schedule, ...second) {}];
  }

  it.each<[string, Job[]]>([
    ['one key', pair([exclusive()], [exclusive()])],
    ['one key and an interval', pair([exclusive()], [exclusive()], RARELY)],
    ['one key and a waitTime', pair([exclusive(WAITS)], [exclusive(WAITS)])],
    ['two spellings of a key', pair([exclusive({}, 'job:A7')], [exclusive({}, 'job:a07')])],
    ['two spellings, of which one waits', pair([exclusive(WAITS, 'job:A')], [exclusive({}, 'job:a')])],
    ['one common key of several', pair([exclusive({}, ['report', 'mail'])], [exclusive()])],
    ['one key and no claims', pair([exclusive(EACH)], [exclusive(EACH)])],
    ['two spellings and one claim', pair([exclusive(EACH, 'job:A')], [exclusive({}, 'job:a')])],
  ])('fail the start with %s', async (_title, jobs) => {
    await expect(startTwo(jobs)).rejects.toThrow(/First.run and Second.run .*only one of them/);
  });

  it('fail the start as two objects of a class that spell their key differently', async () => {
    const Import = job(NEVER, exclusive({}, 'import:<this.source>'));
    const providers = ['EU', 'eu'].map((source) => ({
      provide: source,
      useValue: Object.assign(new Import(), { source }),
    }));
    await expect(startTwo(providers)).rejects.toThrow('which take the same lock');
  });

  it.each<[string, Job[], number]>([
    [
      'a key each, above one lock',
      pair([exclusive({}, 'a'), lock(WAITS)], [exclusive({}, 'b'), lock(WAITS)]),
      1,
    ],
    ['two spellings that both wait', pair([exclusive(WAITS, 'job:A')], [exclusive(WAITS, 'job:a')]), 1],
    [
      'two spellings and normalize: false',
      pair([exclusive({ normalize: false }, 'job:A')], [exclusive({ normalize: false }, 'job:a')]),
      1,
    ],
    [
      'no claims and a waitTime',
      pair([exclusive({ ...EACH, ...WAITS })], [exclusive({ ...EACH, ...WAITS })]),
      2,
    ],
  ])('both run with %s', async (_title, jobs, count) => {
    await startTwo(jobs);
    await Promise.all(jobs.map((Job) => fireTick(apps, Job, 'run')));
    expect(runs.sort()).toEqual(['First', 'Second'].flatMap((name) => Array<string>(count).fill(name)));
  });
});
