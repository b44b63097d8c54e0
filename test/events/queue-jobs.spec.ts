/** A BullMQ job whose processor gets no lock. The default `waitTime` is 0, so that each start ends at once. */
import { randomUUID } from 'node:crypto';
import { BullModule, getQueueToken, Processor, WorkerHost } from '@nestjs/bullmq';
import type { Type } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import type { Job, Queue } from 'bullmq';
import { DistributedLock, LockModule, LockService, type Lease } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

let redis: RedisServer;
let app: TestingModule;
let queue: Queue;
let holder: Lease;
let runs: number;

beforeAll(async () => (redis = await startRedis()));
beforeEach(() => (runs = 0));
afterEach(async () => {
  await holder.release();
  await app.close();
});
afterAll(() => redis.stop());

function bookings(options = {}, key = 'account:1', work = (): Promise<unknown> => Promise.resolve()) {
  class Bookings extends WorkerHost {
    @DistributedLock(key, options)
    override async process(_job: Job, _token?: string): Promise<void> {
      runs += 1;
      await work();
    }
  }
  return Bookings;
}

/** Starts a worker, and holds `account:1`. */
async function start(Worker: Type, url = redis.url, concurrency = 2): Promise<void> {
  const name = randomUUID();
  Processor(name, { concurrency })(Worker);
  const imports = [
    LockModule.forRoot({ strategy: redisLock({ url, prefix: name }), defaults: { waitTime: 0 } }),
    BullModule.forRoot({ connection: { host: redis.host, port: redis.port } }),
    BullModule.registerQueue({ name }),
  ];
  app = await (await Test.createTestingModule({ imports, providers: [Worker] }).compile()).init();
  queue = app.get(getQueueToken(name));
  holder = await app.get(LockService).acquire('account:1', { waitTime: '1m', ttl: '10m' });
}

const stored = async ({ id = '' }: Job): Promise<Job> => (await queue.getJob(id)) as Job;

async function ended(job: Job): Promise<Job> {
  await eventually('the job has ended', async () => ['completed', 'failed'].includes(await job.getState()));
  return stored(job);
}

async function untilStartedTwice(job: Job): Promise<void> {
  await eventually(
    'its second start',
    async () => (await stored(job)).attemptsStarted >= 2 || job.isFailed(),
  );
}

describe('a job with one attempt', () => {
  it.each([
    ['its own', () => bookings()],
    ['an inherited', () => class Heir extends bookings() {}],
  ])('runs once after %s lock was busy', async (_title, make) => {
    await start(make());
    const job = await queue.add('book', {});
    await untilStartedTwice(job);
    await holder.release();
    expect([await (await ended(job)).getState(), runs]).toEqual(['completed', 1]);
  });

  it('stays in its queue while the store is down', async () => {
    const store = await startRedis();
    await start(bookings(), store.url);
    await holder.release();
    await store.stop();
    const job = await queue.add('book', {});
    await untilStartedTwice(job);
    expect([await job.isFailed(), runs]).toEqual([false, 0]);
  });

  it('fails with the busy error at its 100th start', async () => {
    await start(bookings());
    const job = await queue.add('book', {});
    while (!(await job.isFailed()) && (await stored(job)).attemptsStarted <= 100) await queue.promoteJobs();
    expect(await ended(job)).toMatchObject({
      attemptsStarted: 100,
      failedReason: expect.stringContaining('account:1') as string,
    });
  });

  const nestedCall = (): Promise<unknown> => app.get(LockService).run('account:1', () => undefined);

  it.each<[string, () => Type]>([
    ['its method has a waitTime', () => bookings({ waitTime: 0 })],
    ['its key is invalid', () => bookings({}, 'account:<0.data.missing>')],
    ['its method has begun', () => bookings({}, 'other', nestedCall)],
    [
      'an override has begun',
      () =>
        class Mailing extends bookings() {
          override process(job: Job, token?: string): Promise<void> {
            return super.process(job, token);
          }
        },
    ],
  ])('fails at once if %s', async (_title, make) => {
    await start(make());
    const job = await ended(await queue.add('book', {}));
    expect([await job.getState(), job.attemptsStarted]).toEqual(['failed', 1]);
  });
});

describe('a worker with one job at a time', () => {
  it.each([
    ['one attempt', {}],
    ['several attempts', { attempts: 3, backoff: 100 }],
    ['a priority', { priority: 3 }],
  ])('keeps the order of jobs with %s', async (_title, options) => {
    const stored: string[] = [];
    class Prices extends WorkerHost {
      @DistributedLock('account:1')
      override async process(job: Job, _token?: string): Promise<void> {
        stored.push(await Promise.resolve(job.name));
      }
    }
    await start(Prices, redis.url, 1);
    const [older, newer] = [await queue.add('older', {}, options), await queue.add('newer', {}, options)];
    await untilStartedTwice(older);
    await holder.release();
    expect([(await ended(newer)).attemptsStarted, stored]).toEqual([1, ['older', 'newer']]);
  });
});

it('a job with attempts fails when they have run out', async () => {
  await start(bookings());
  const job = await ended(await queue.add('book', {}, { attempts: 2 }));
  expect([await job.getState(), job.attemptsStarted]).toEqual(['failed', 2]);
});

it.each([1, 2])('the repeats of a schedule fail, and do not pile up, with %d at a time', async (atOnce) => {
  await start(bookings(), redis.url, atOnce);
  await queue.upsertJobScheduler('sync', { every: 100 });
  await eventually('two have failed', async () => (await queue.getFailedCount()) >= 2);
  expect((await queue.getFailed()).filter(({ attemptsStarted }) => attemptsStarted > 1)).toEqual([]);
});

it('a direct call of the processor gets the busy error', async () => {
  const Bookings = bookings();
  await start(Bookings);
  await expect(app.get(Bookings).process({} as Job)).rejects.toMatchObject({ code: 'LOCK_BUSY' });
});
