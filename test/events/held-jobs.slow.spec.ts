/** A job of BullMQ or Bull that a transactional call adds after a write. Apart from its start, it must behave as without the library. */
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { setImmediate } from 'node:timers/promises';
import Bull from 'bull';
import Bull412 from 'bull412';
import * as bullmq6 from 'bullmq';
import * as bullmq5 from 'bullmq5';
import { getQueueToken } from '@nestjs/bullmq';
import { Controller, type ModuleMetadata } from '@nestjs/common';
import { outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startWithOrm } from '../support/orms/orm-application';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';

type Job = bullmq6.Job;

let bench: LockBench;
let redis: RedisServer;
const opened: { close(): Promise<unknown> }[] = [];

beforeAll(async () => ([bench, redis] = await Promise.all([LockBench.open(anyPostgres), startRedis()])));
beforeEach(async () => {
  await bench.dataSource.createQueryBuilder().delete().from(Order).execute();
  // Each test has a new store, whose tokens begin again.
  await bench.dataSource.query('DELETE FROM distributed_lock');
});
afterEach(async () => {
  jest.restoreAllMocks();
  for (const each of opened.splice(0).reverse()) await each.close();
});
afterAll(() => Promise.all([bench.close(), redis.stop()]));

const ROW_LOCK = { strategy: typeormLock() };
const FENCED = { transactions: typeormTransactions() };
const fail = () => Promise.reject(new RangeError('declined'));
const write = () => bench.dataSource.manager.insert(Order, { buyer: 'ann' });
const namesOf = (jobs: readonly Job[]) => jobs.map(({ name }) => name).join();

describe.each([
  [6, bullmq6],
  [5, bullmq5 as unknown as typeof bullmq6],
])('with BullMQ %d', (version, { Queue, QueueEvents, Worker }) => {
  const keep = <T extends (typeof opened)[number]>(each: T) => (opened.push(each), each);

  async function start(options: LockModuleOptions = ROW_LOCK, wrap = (queue: object) => queue) {
    const address = { connection: { host: redis.host, port: redis.port }, prefix: randomUUID() };
    const [own, other] = [keep(new Queue('mails', address)), keep(new Queue('mails', address))];
    // A queue that is closed while it connects emits an error.
    await Promise.all([own.waitUntilReady(), other.waitUntilReady()]);
    const queue = wrap(own) as bullmq6.Queue;
    const providers = [
      { provide: getQueueToken('mails'), useValue: queue },
      { provide: DataSource, useValue: bench.dataSource },
    ];
    const { module, locks } = await startWithOrm(options, { providers });
    keep(module);
    const ran: string[] = [];
    const call = <T>(work: () => Promise<T>) => locks.run('order:1', work, { transaction: true });
    return {
      queue,
      ran,
      call,
      /** What another process sees. */
      other,
      sell: <T>(work: () => Promise<T>) => call(() => write().then(work)),
      /** From the first event on, because a job can end before it has begun to read. */
      events: () => keep(new QueueEvents('mails', { ...address, lastEventId: '0' })),
      work(process: (job: Job) => Promise<unknown> = () => Promise.resolve(), more = {}) {
        keep(new Worker('mails', (job) => (ran.push(job.name), process(job)), { ...address, ...more }));
      },
      hasRun: (names: string) => eventually(`${names} have run`, () => ran.join() === names, 30_000),
    };
  }
  type App = Awaited<ReturnType<typeof start>>;
  const waiting = async ({ other }: App) => namesOf(await other.getJobs(['waiting'], 0, -1, true));

  describe.each<[string, LockModuleOptions]>([
    ['typeormLock()', ROW_LOCK],
    ['a fenced transaction', FENCED],
  ])('under %s', (_, options) => {
    it.each<[string, (app: App) => Promise<unknown>]>([
      ['add()', ({ queue }) => queue.add('a', {})],
      ['an id', ({ queue }) => queue.add('a', {}, { jobId: 'x' })],
      ['a throttle', ({ queue }) => queue.add('a', {}, { deduplication: { id: 'x', ttl: 9_000 } })],
      ['addBulk()', ({ queue }) => queue.addBulk([{ name: 'a', data: {} }])],
      ['a nested call', ({ queue, sell }) => sell(() => queue.add('a', {}))],
    ])('a job of %s waits for the commit, and no longer', async (_title, add) => {
      const app = await start(options);
      const before = await app.sell(() => add(app).then(() => waiting(app)));
      expect([before, await waiting(app)]).toEqual(['', 'a']);
    });

    it('a rollback starts the job too', async () => {
      const app = await start(options);
      await expect(app.sell(() => app.queue.add('a', {}).then(fail))).rejects.toThrow('declined');
      expect(await waiting(app)).toBe('a');
    });
  });

  it('a held job is in Redis already, so a crash only delays it', async () => {
    const { sell, queue, other } = await start();
    const stored = await sell(() => queue.add('a', {}).then(() => other.getDelayed()));
    expect(stored.map(({ name, delay }) => [name, delay])).toEqual([['a', 59_993]]);
  });

  it.each<[string, LockModuleOptions, (app: App, add: () => Promise<string>) => Promise<string>]>([
    ['before any write', ROW_LOCK, ({ call }, add) => call(add)],
    ['in outsideLocks()', ROW_LOCK, ({ sell }, add) => sell(() => outsideLocks(add))],
    ['with bullmq: false', { ...ROW_LOCK, integrations: { bullmq: false } }, ({ sell }, add) => sell(add)],
    ['after a look into the queue', ROW_LOCK, ({ sell, queue }, add) => sell(() => queue.count().then(add))],
    ['without a lock', ROW_LOCK, (_app, add) => bench.dataSource.transaction(add)],
  ])('a job is not held %s', async (_, options, program) => {
    const app = await start(options);
    expect(await program(app, () => app.queue.add('a', {}).then(() => waiting(app)))).toBe('a');
  });

  it('keeps the order of jobs, also with lifo', async () => {
    const app = await start();
    await app.queue.add('a', {});
    await app.sell(async () => {
      for (const name of 'bcd') await app.queue.add(name, {});
      await app.queue.add('first', {}, { lifo: true });
    });
    expect(await waiting(app)).toBe('first,a,b,c,d');
  });

  it('keeps the delay of a job that has replaced a held one', async () => {
    const app = await start();
    await app.sell(async () => {
      await app.queue.add('now', {}, { jobId: 'x' });
      await app.queue.remove('x');
      await app.queue.add('later', {}, { jobId: 'x', delay: 600_000 });
    });
    expect([await waiting(app), namesOf(await app.other.getDelayed())]).toEqual(['', 'later']);
  });

  it('keeps a delay, a priority and a repeated id in a bulk', async () => {
    const app = await start();
    await app.queue.add('later', {}, { jobId: 'y', delay: 600_000 });
    const options = {
      a: { jobId: 'x' },
      b: { delay: 600_000 },
      c: { priority: 2 },
      d: { jobId: 'x' },
      e: { jobId: 'y' },
    };
    await app.sell(() =>
      app.queue.addBulk(Object.entries(options).map(([name, opts]) => ({ name, opts, data: {} }))),
    );
    const [delayed, prioritized] = [await app.other.getDelayed(), await app.other.getPrioritized()];
    expect([await waiting(app), namesOf(prioritized), delayed.length]).toEqual(['a', 'c', 2]);
  });

  it('leaves a waiting job alone that a deduplication would replace', async () => {
    const app = await start();
    const add = (name: string) => app.queue.add(name, {}, { deduplication: { id: 'x', replace: true } });
    await app.sell(() => add('a').then(() => add('b')));
    expect(await waiting(app)).toBe('a');
  });

  it('runs the next job of keepLastIfActive without a delay', async () => {
    const app = await start();
    const add = (name: string) =>
      app.queue.add(name, {}, { deduplication: { id: 'x', keepLastIfActive: true } });
    app.work(async ({ name }) => void (name === 'a' && (await app.sell(() => add('b')))));
    await add('a');
    await app.hasRun('a,b');
    expect(app.ran).toHaveLength(2);
  });

  if (version > 5)
    it('lets reschedule bring a delayed job forward', async () => {
      const app = await start();
      const options = { deduplication: { id: 'x', reschedule: true } };
      await app.queue.add('a', {}, { ...options, delay: 600_000 });
      await app.sell(() => app.queue.add('a', {}, options));
      app.work();
      await app.hasRun('a');
      expect(await app.other.getDelayedCount()).toBe(0);
    });

  it('runs a job at once that a worker adds again with its stored options', async () => {
    const app = await start();
    app.work(async ({ name, opts }) => void (name === 'a' && (await app.queue.add('again', {}, opts))));
    await app.sell(() => app.queue.add('a', {}));
    await app.hasRun('a,again');
    expect(await app.other.getDelayedCount()).toBe(0);
  });

  it('answers with a job that shows no delay', async () => {
    const { sell, queue } = await start();
    const job = JSON.parse(JSON.stringify(await sell(() => queue.add('a', { id: 7 })))) as Job;
    expect([job.data, job.delay ?? 0, job.opts.delay]).toEqual([{ id: 7 }, 0, undefined]);
  });

  it('lets the method await its job, ask its state, and count it', async () => {
    const app = await start();
    const asked = await app.sell(async () => [
      await (await app.queue.add('a', {})).getState(),
      await app.queue.add('b', {}).then(() => app.queue.getWaitingCount()),
    ]);
    app.work(() => Promise.resolve('done'));
    const events = app.events();
    const result: unknown = await app.sell(
      async () => (await app.queue.add('c', {})).waitUntilFinished(events, 30_000) as Promise<string>,
    );
    expect([asked, result]).toEqual([['waiting', 2], 'done']);
  });

  it('lets the method await a job that it has fetched by its id, and ask whether one waits', async () => {
    const app = await start();
    const isWaiting = await app.sell(async () => (await app.queue.add('a', {})).isWaiting());
    app.work(() => Promise.resolve('done'));
    const events = app.events();
    const result: unknown = await app.sell(async () => {
      await app.queue.add('b', {}, { jobId: 'x' });
      return (await app.queue.getJob('x'))?.waitUntilFinished(events, 30_000) as Promise<string>;
    });
    expect([isWaiting, result]).toEqual([true, 'done']);
  });

  it('keeps a job held that the method only looks up', async () => {
    const app = await start();
    const before = await app.sell(async () => {
      await app.queue.add('a', {}, { jobId: 'x' });
      await app.queue.getJob('x');
      return waiting(app);
    });
    expect([before, await waiting(app)]).toEqual(['', 'a']);
  });

  it('starts the jobs of an ended call before their queue closes', async () => {
    const app = await start();
    await app.sell(() => app.queue.add('a', {}, { jobId: 'x' }).then(() => redis.pause()));
    const closing = app.queue.close();
    await setImmediate();
    redis.resume();
    await closing;
    expect(await waiting(app)).toBe('a');
  });

  it.each<[string, (app: App) => Promise<unknown>]>([
    ['has added it', ({ queue }) => queue.add('a', {})],
    ['is still adding it', async ({ queue }) => void queue.add('a', {})],
    ['has added it in a nested call', ({ queue, sell }) => sell(() => queue.add('a', {}))],
  ])(
    'starts a job after the commit, and then closes the queue, if a method that %s closes',
    async (_, add) => {
      const app = await start();
      const before = await app.sell(async () => {
        await add(app);
        await app.queue.close();
        return waiting(app);
      });
      await eventually('the queue closes', () => app.queue.closing !== undefined, 30_000);
      expect([before, await waiting(app)]).toEqual(['', 'a']);
    },
  );

  it('starts the job of a method that closes its queue and throws', async () => {
    const app = await start();
    const closeAndFail = () => app.queue.close().then(fail);
    await expect(app.sell(() => app.queue.add('a', {}).then(closeAndFail))).rejects.toThrow('declined');
    await eventually('the job waits', async () => (await waiting(app)) === 'a', 30_000);
  });

  it('closes a queue at once in a method that has added no job', async () => {
    const { sell, queue } = await start();
    expect(await sell(() => queue.close().then(() => queue.closing !== undefined))).toBe(true);
  });

  it('starts a job that is still being added when the caller closes the queue', async () => {
    const app = await start();
    await app.sell(async () => (redis.pause(), void app.queue.add('a', {})));
    const closing = app.queue.close();
    await setImmediate();
    redis.resume();
    await closing;
    expect(await waiting(app)).toBe('a');
  });

  it('keeps the backoff of a job that has failed before the commit', async () => {
    const app = await start();
    app.work(fail);
    await app.sell(async () => {
      const job = await app.queue.add('a', {}, { attempts: 2, backoff: 600_000 });
      await eventually('it waits for its next attempt', async () => (await job.getState()) === 'delayed');
    });
    expect([await app.other.getDelayedCount(), app.ran]).toEqual([1, ['a']]);
  });

  it('leaves a paused queue paused', async () => {
    const app = await start();
    await app.queue.pause();
    app.work();
    await app.sell(() => app.queue.add('a', {}));
    const before = [...app.ran];
    await app.queue.resume();
    await app.hasRun('a');
    expect(before).toEqual([]);
  });

  it('shows a spy the arguments of the application', async () => {
    const { sell, queue } = await start();
    const add = jest.spyOn(queue, 'add');
    await sell(() => queue.add('a', {}));
    expect(add.mock.calls).toEqual([['a', {}]]);
  });

  it('holds the job of a subclass, whose add() keeps its default options and its own answer', async () => {
    class Mails extends Queue {
      override async add(name: string, data: unknown, options = { attempts: 3 }): Promise<never> {
        return (await super.add(name, data, options)).id as never;
      }
    }
    const app = await start(ROW_LOCK, (queue) => Object.setPrototypeOf(queue, Mails.prototype) as Mails);
    const before = await app.sell(async () => [await app.queue.add('a', {}), await waiting(app)]);
    const [job] = await app.other.getJobs(['waiting']);
    expect([before, job.opts.attempts]).toEqual([['1', ''], 3]);
  });

  it('leaves the mock of a queue alone', async () => {
    const add = jest.fn();
    const { sell, queue } = await start(ROW_LOCK, () => ({ add }));
    await sell(async () => queue.add('a', {}));
    expect(add.mock.calls).toEqual([['a', {}]]);
  });

  it('commits although Redis falls silent after add()', async () => {
    const { sell, queue } = await start();
    await sell(() => queue.add('a', {}).then(() => redis.pause())).finally(() => redis.resume());
    expect(await bench.dataSource.manager.count(Order)).toBe(1);
  });
});

describe("with BullMQ's back end for PostgreSQL", () => {
  it('keeps the order of the jobs of one call, and of the next holder', async () => {
    const connection = { connectionString: bench.server.url, schema: 'held_jobs', migrate: true };
    const queue = new bullmq6.Queue('mails', { connection }, bullmq6.createPostgresBackend);
    opened.push(queue);
    await queue.waitUntilReady();
    const providers = [
      { provide: getQueueToken('mails'), useValue: queue },
      { provide: DataSource, useValue: bench.dataSource },
    ];
    const { module, locks } = await startWithOrm(ROW_LOCK, { providers });
    opened.push(module);
    const names = Array.from({ length: 41 }, (_, index) => `job${index}`);
    const sell = (some: readonly string[]) =>
      locks.run('order:1', async () => {
        await write();
        for (const name of some) await queue.add(name, {}, { jobId: name });
      });
    await Promise.all([sell(names.slice(0, -1)), sell(names.slice(-1))]);
    await eventually('all jobs wait', async () => (await queue.getWaitingCount()) === names.length, 30_000);
    expect(namesOf(await queue.getWaiting())).toBe(names.join());
  });
});

describe.each([
  ['4', Bull],
  ['4.12.2', Bull412 as unknown as typeof Bull],
])('with Bull %s', (_version, Queue) => {
  async function start(options: Bull.QueueOptions = {}) {
    const address = { redis: { host: redis.host, port: redis.port }, prefix: randomUUID() };
    const [queue, other] = [new Queue('mails', { ...address, ...options }), new Queue('mails', address)];
    opened.push(queue, other);
    const providers = [
      { provide: getQueueToken('mails'), useValue: queue },
      { provide: DataSource, useValue: bench.dataSource },
    ];
    const { module, locks } = await startWithOrm(ROW_LOCK, { providers });
    opened.push(module);
    return {
      queue,
      other,
      sell: <T>(work: () => Promise<T>) => locks.run('order:1', () => write().then(work)),
      waiting: async () => (await other.getWaiting()).map(({ data }) => String(data)).join(),
    };
  }

  it.each<[string, (queue: Bull.Queue) => Promise<unknown>]>([
    ['without a name', (queue) => queue.add(1)],
    ['with a name', (queue) => queue.add('mail', 1)],
    ['with a number as its id', (queue) => queue.add(1, { jobId: 7 })],
    ['with a debounce', (queue) => queue.add('mail', 1, { debounce: { id: 'x', ttl: 9_000 } })],
    ['of addBulk()', (queue) => queue.addBulk([{ data: 1 }])],
  ])('a job %s waits for the commit, and no longer', async (_title, add) => {
    const { queue, sell, waiting } = await start();
    const before = await sell(() => add(queue).then(waiting));
    expect([before, await waiting()]).toEqual(['', '1']);
  });

  it('keeps the order of jobs, also with lifo', async () => {
    const { queue, sell, waiting } = await start();
    await queue.add(1);
    await sell(async () => {
      for (const data of [2, 3]) await queue.add(data);
      await queue.add(9, { lifo: true });
    });
    expect(await waiting()).toBe('9,1,2,3');
  });

  it('keeps the priorities of jobs', async () => {
    const { queue, sell, waiting } = await start();
    await sell(() => queue.addBulk([3, 1, 2].map((data) => ({ data, opts: { priority: data } }))));
    expect(await waiting()).toBe('1,2,3');
  });

  it('does not bring back a held job that was removed', async () => {
    const { queue, other, sell } = await start();
    await sell(async () => (await queue.add(1)).remove());
    expect(await other.getJobCounts()).toMatchObject({ waiting: 0, delayed: 0 });
  });

  it('keeps a job in its place in an empty queue that is paused', async () => {
    const { queue, other, sell, waiting } = await start();
    await queue.pause();
    await sell(() => queue.add(1));
    await other.add(2);
    expect(await other.getJobCounts()).toMatchObject({ paused: 2, waiting: 0, delayed: 0 });
    await queue.resume();
    expect(await waiting()).toBe('1,2');
  });

  it('starts a job after the commit if the method closes its queue', async () => {
    const { queue, sell, waiting } = await start();
    const closed = once(queue, 'close');
    const before = await sell(async () => {
      await queue.add(1);
      await queue.close();
      return waiting();
    });
    await closed;
    expect([before, await waiting()]).toEqual(['', '1']);
  });

  it("keeps the queue's default delay", async () => {
    const { queue, other, sell } = await start({ defaultJobOptions: { delay: 600_000 } });
    await sell(() => queue.add(1));
    expect((await other.getDelayed()).map(({ opts }) => opts.delay)).toEqual([600_000]);
  });

  it('answers with a job that has its options, and shows no delay', async () => {
    const { queue, sell } = await start();
    const job = await sell(() => queue.add(1, { attempts: 3 }));
    expect(job.toJSON()).toMatchObject({ data: 1, delay: 0, opts: { attempts: 3, delay: 0 } });
  });

  it('lets the method await its job, also one that it has fetched by its id', async () => {
    const { queue, other, sell } = await start();
    void other.process(({ data }) => Promise.resolve(data));
    const results = await sell(async () => {
      const [first, second] = [await queue.add(1), await queue.add(2)];
      const answers: unknown[] = [await first.finished(), await (await queue.getJob(second.id))?.finished()];
      // A job that stays held runs too, but only when its delay has ended.
      const jobs = await other.getCompleted();
      return [answers, jobs.every(({ processedOn = 0, timestamp }) => processedOn < timestamp + 59_993)];
    });
    expect(results).toEqual([[1, 2], true]);
  });
});

describe('a job waits for the commit if its queue is', () => {
  type Keep = (queue: () => bullmq6.Queue) => ModuleMetadata;
  const inProvider =
    (useValue: (queue: () => bullmq6.Queue) => unknown): Keep =>
    (queue) => ({ providers: [{ provide: 'Mails', useValue: useValue(queue) }] });
  const madeIn = (hook: string): Keep =>
    inProvider((queue) => ({
      [hook](this: { queue?: object }) {
        this.queue = queue();
      },
    }));
  const inController: Keep = (queue) => {
    @Controller()
    class Orders {
      readonly queue = queue();
    }
    return { imports: [{ module: class OrdersModule {}, controllers: [Orders] }] };
  };
  const { proxy: revoked, revoke } = Proxy.revocable({}, {});
  revoke();

  it.each<[string, Keep]>([
    ['a provider with a token of the application', inProvider((queue) => queue())],
    ["in a provider's field", inProvider((queue) => ({ queue: queue() }))],
    ["in a controller's field", inController],
    ['in a Map that is a provider', inProvider((queue) => new Map([['mails', queue()]]))],
    ['in a Map in a field', inProvider((queue) => ({ queues: new Map([['mails', queue()]]) }))],
    ['in an array in a field', inProvider((queue) => ({ queues: [queue()] }))],
    ['in a plain object in a field', inProvider((queue) => ({ queues: { mails: queue() } }))],
    ['beside a field that throws', inProvider((queue) => ({ revoked, queue: queue() }))],
    ['made in onModuleInit', madeIn('onModuleInit')],
    ['made in onApplicationBootstrap', madeIn('onApplicationBootstrap')],
  ])('%s', async (_title, keep) => {
    const address = { connection: { host: redis.host, port: redis.port }, prefix: randomUUID() };
    const [queue, other] = [new bullmq6.Queue('mails', address), new bullmq6.Queue('mails', address)];
    opened.push(queue, other);
    const { imports, providers = [] } = keep(() => queue);
    const database = { provide: DataSource, useValue: bench.dataSource };
    const { module, locks } = await startWithOrm(ROW_LOCK, { imports, providers: [...providers, database] });
    opened.push(module);
    const before = await locks.run('order:1', async () => {
      await write();
      await queue.add('a', {});
      return other.getWaitingCount();
    });
    expect([before, await other.getWaitingCount()]).toEqual([0, 1]);
  });
});

it('reads no getter of a provider in its search for queues', async () => {
  const connect = jest.fn();
  const useValue = Object.defineProperty({}, 'queue', { get: connect, enumerable: true });
  const { module } = await startWithOrm({}, { providers: [{ provide: 'Mails', useValue }] });
  opened.push(module);
  expect(connect).not.toHaveBeenCalled();
});
