import { randomUUID } from 'node:crypto';
import { Injectable } from '@nestjs/common';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  ExclusiveJob,
  LockModule,
  LockService,
  LockUnavailableError,
  memoryLock,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { fireTick } from 'nestjs-distributed-lock/testing';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';

let server: SharedServer;
const apps: TestingModule[] = [];

beforeAll(async () => (server = await sharedRedis()));
afterEach(() => Promise.all(apps.splice(0).map((app) => app.close())));
afterAll(() => server.stop());

// The default strategy is in memory, and "jobs" has the keys `job:…`.
it.each<[key: string, ofJob: object, ofLower: object, store: string | undefined]>([
  ['job:report', {}, { strategy: 'default', limit: 2 }, 'jobs'],
  ['job:report', {}, { strategy: 'default', whenBusy: 'skip' }, 'jobs'],
  ['report', { strategy: 'jobs' }, {}, 'jobs'],
  ['job:report', {}, { strategy: 'other' }, 'other'],
  ['job:report', { strategy: 'other' }, {}, 'jobs'],
  ['job:report', { catchUp: '1h' }, { strategy: 'other', whenUnavailable: 'run' }, 'other'],
  ['report', { strategy: 'bare' }, {}, undefined],
])('runs a tick of %s with %j once above a lock with %j, by "%s"', async (key, ofJob, ofLower, store) => {
  let runs = 0;
  @Injectable()
  class Reports {
    @Cron('0 2 1 7 *')
    @ExclusiveJob(() => key, { waitTime: '1m', ...ofJob })
    @DistributedLock(() => 'browser', { waitTime: '1m', ...ofLower })
    async send(): Promise<void> {
      runs += 1;
    }
  }
  const prefix = randomUUID();
  const bare: LockStrategyFactory = (context) => {
    const redis = redisLock({ url: server.url, prefix: `${prefix}:c:` })(context);
    return {
      traits: redis.traits,
      acquire: (request) => redis.acquire(request),
      connect: async () => redis.connect?.(),
      close: async () => redis.close?.(),
    };
  };
  while (apps.length < 2) {
    const strategies = {
      jobs: redisLock({ url: server.url, prefix: `${prefix}:a:`, resources: ['job'] }),
      bare,
      other: redisLock({ url: server.url, prefix: `${prefix}:b:` }),
    };
    const imports = [ScheduleModule.forRoot(), LockModule.forRoot({ strategy: memoryLock(), strategies })];
    apps.push(await (await Test.createTestingModule({ imports, providers: [Reports] }).compile()).init());
  }
  await fireTick(apps, Reports, 'send');

  expect(runs).toBe(1);
  if (store === undefined) return;
  const records = () => apps[0].get(LockService).jobs({ strategy: store });
  await eventually('that store has the record', async () => (await records()).length === 1);
});

it("runs a job with whenUnavailable: 'run' in an outage, above a lock in memory", async () => {
  let runs = 0;
  @Injectable()
  class Reports {
    @Cron('0 2 1 7 *')
    @ExclusiveJob('report', { strategy: 'down', whenUnavailable: 'run' })
    @DistributedLock('browser')
    async send(): Promise<void> {
      runs += 1;
    }
  }
  const down: LockStrategyFactory = (context) => ({
    traits: { ...memoryLock()(context).traits, scope: 'shared' },
    acquire: () => Promise.reject(new LockUnavailableError('it is down')),
  });
  const imports = [
    ScheduleModule.forRoot(),
    LockModule.forRoot({ strategy: memoryLock(), strategies: { down } }),
  ];
  const app = await Test.createTestingModule({ imports, providers: [Reports] }).compile();
  apps.push(await app.init());
  await fireTick([app], Reports, 'send');
  expect(runs).toBe(1);
});
