import { Injectable, type Provider } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { LockBusyError } from '../../libs/lock/src/contracts/lock-error';
import type { LockStrategyFactory } from '../../libs/lock/src/contracts/lock-strategy';
import { LockService } from '../../libs/lock/src/core/service/lock.service';
import { redisLock } from '../../libs/lock/src/entries/redis';
import { Leader } from '../../libs/lock/src/index';
import { LockModule } from '../../libs/lock/src/nest/module/lock.module';
import { memoryLock } from '../../libs/lock/src/stores/memory/index';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';

const JOB = { whenBusy: 'skip' } as const;
const succeed = (): void => undefined;
const fail = (): Promise<never> => Promise.reject(new Error('card 4111 was refused'));

let apps: TestingModule[] = [];

async function start(strategy: LockStrategyFactory = memoryLock(), providers: Provider[] = []) {
  const imports = [LockModule.forRoot({ strategy, shutdownTimeout: 0 })];
  const app = await (await Test.createTestingModule({ imports, providers }).compile()).init();
  apps.push(app);
  const watch = app.get(LockWatch);
  // An overview without a search is kept for a second.
  return { locks: app.get(LockService), watch, look: () => watch.overview('any') };
}

/** Moves the clock of the history, and no timer. */
function pass(milliseconds: number): void {
  const now = performance.now.bind(performance);
  jest.spyOn(performance, 'now').mockImplementation(() => now() + milliseconds);
}

afterEach(async () => {
  jest.restoreAllMocks();
  await Promise.all(apps.map((app) => app.close()));
  apps = [];
});

describe('a job without a record', () => {
  it('is in trouble from a throw until its next success', async () => {
    const { locks, look } = await start();
    await locks.run('settle', succeed, JOB);
    await expect(locks.run('settle', fail, JOB)).rejects.toThrow('refused');
    const runs = [{ outcome: 'succeeded' }, { outcome: 'failed' }];
    expect((await look()).jobs).toMatchObject([
      { runs, last: runs[1], lastSuccess: runs[0], trouble: 'failed' },
    ]);
    expect(JSON.stringify(await look())).not.toContain('refused');
    await locks.run('settle', async () => expect((await look()).jobs[0]?.trouble).toBe('failed'), JOB);
    expect((await look()).jobs).toMatchObject([{ last: { outcome: 'succeeded' }, trouble: undefined }]);
  });

  it('has not failed when it was skipped at its second key', async () => {
    const { locks, look } = await start();
    await locks.acquire('b');
    await locks.run(['a', 'b'], succeed, JOB);
    expect((await look()).jobs).toMatchObject([{ template: 'a', trouble: undefined }]);
  });

  it('shows a throw among more runs than a picture has room for', async () => {
    const { locks, look } = await start();
    await locks.run('settle', fail, JOB).catch(() => undefined);
    for (let run = 0; run < 300; run += 1) await locks.run('settle', succeed, JOB);
    expect((await look()).jobs).toMatchObject([{ runs: [], failures: { length: 1 } }]);
  });

  it.each(['settle', 'settle:2026-12'])('has its own page a day after its run: %s', async (key) => {
    const { locks, watch } = await start();
    await locks.run(key, succeed, JOB);
    await locks.run(key, fail, JOB).catch(() => undefined);
    await locks.run('stock:1', succeed);
    pass(24 * 3_600_000);
    expect((await watch.lock(key))?.jobs?.[0]).toMatchObject({
      last: { outcome: 'failed' },
      lastSuccess: { outcome: 'succeeded' },
      trouble: 'failed',
    });
    expect(await watch.lock('stock:1')).toBeUndefined();
  });
});

describe('the rate of a lock with a queue', () => {
  it.each([
    { served: 10, holdMs: 20, rate: 50 },
    { served: 300, holdMs: 20, rate: 50 },
    { served: 2, holdMs: 10_000, rate: 0.1 },
    { served: 0, holdMs: 20, rate: 0 },
  ])('is $rate after $served holds of $holdMs ms', async ({ served, holdMs, rate }) => {
    let now = Math.ceil(performance.now());
    jest.spyOn(performance, 'now').mockImplementation(() => now);
    const { locks } = await start();
    const [queued, reached, end] = [gate(), gate(), gate()];
    const work = async (call: number): Promise<void> => {
      await queued.passed;
      if (call < served) return void (now += holdMs);
      reached.open();
      await end.passed;
    };
    const calls = Array.from({ length: served + 5 }, (_, call) =>
      locks.run('stock', () => work(call), { waitTime: '1h', ttl: '1h' }),
    );
    await new Promise(setImmediate);
    queued.open();
    await reached.passed;
    if (served === 0) now += 2_000;
    const listed = await locks.list({ search: 'stock' });
    end.open();
    await Promise.all(calls);
    expect(listed.locks[0]?.rate).toBeCloseTo(rate);
  });
});

describe('between two waiters', () => {
  const BRIEFLY = { waitTime: 5 };
  const troubles = async ({ look }: Awaited<ReturnType<typeof start>>) =>
    (await look()).troubled.map(({ key, trouble, behind }) => [key, trouble, behind].join(' ').trim());

  it('a lock stays stuck, and another one stuck behind it', async () => {
    const app = await start();
    const { locks } = app;
    const held = await locks.acquire('import', { ttl: '1h' });
    const publishing = locks.run('catalog', () => locks.run('import', succeed, { waitTime: '1h' }), {
      ttl: '1h',
    });
    await eventually('it waits', async () => (await locks.inspect('import')).waiters.length === 1);
    pass(40_000);
    await expect(locks.run('catalog', succeed, BRIEFLY)).rejects.toBeInstanceOf(LockBusyError);
    expect(await troubles(app)).toEqual(['import stuck', 'catalog stuck behind import']);
    await held.release();
    await publishing;
    expect(await troubles(app)).toEqual([]);
  });

  it('a lock stays stuck behind, until one of its holders finishes', async () => {
    const app = await start();
    const { locks } = app;
    await locks.acquire('import', { ttl: '1h' });
    pass(40_000);
    const first = locks.run('catalog', () => locks.run('import', succeed, BRIEFLY));
    const second = locks.acquire('catalog');
    const third = locks.acquire('catalog');
    await expect(first).rejects.toBeInstanceOf(LockBusyError);
    // The second holder has not asked for the stuck lock yet.
    const lease = await second;
    expect(await troubles(app)).toEqual(['import stuck', 'catalog stuck behind import']);
    await lease.release();
    await third;
    expect(await troubles(app)).toEqual(['import stuck']);
  });

  it('a lock is behind the stuck one of two that its holder waits for', async () => {
    const app = await start();
    const { locks } = app;
    const stuck = await locks.acquire('import', { ttl: '1h' });
    pass(40_000);
    const quick = await locks.acquire('stock');
    const calls = [
      locks.run('catalog', () => Promise.all(['import', 'stock'].map((key) => locks.run(key, succeed)))),
      locks.run('catalog', succeed),
    ];
    await eventually('it waits', async () => (await locks.inspect('stock')).waiters.length === 1);
    const { locks: listed } = await locks.list();
    expect(listed.find(({ key }) => key === 'catalog')).toMatchObject({ behind: 'import' });
    await Promise.all([stuck.release(), quick.release(), ...calls]);
  });
});

describe('two processes on one host', () => {
  let redis: RedisServer;
  beforeAll(async () => (redis = await startRedis()));
  afterAll(() => redis.stop());

  @Injectable()
  class Feed {
    @Leader('feed')
    async listen(signal: AbortSignal): Promise<void> {
      const { open, passed } = gate();
      signal.addEventListener('abort', open);
      await passed;
    }
  }

  it('have different names as leader, as follower and in the runs of a job', async () => {
    const one = await start(redisLock({ url: redis.url }), [Feed]);
    await eventually('it leads', async () => (await one.locks.inspect('feed')).held);
    expect((await one.look()).templates).toMatchObject([{ leader: 'web-1' }]);
    const two = await start(redisLock({ url: redis.url }), [Feed]);
    for (const { locks } of [one, two]) await locks.run('settle', succeed, { ...JOB, waitTime: '10s' });
    await eventually('it follows', async () => (await one.watch.lock('feed'))?.queue[0]?.label !== undefined);

    const { lane, queue } = (await two.watch.lock('feed')) ?? {};
    const names = [lane?.holders[0]?.process.name, queue?.[0]?.process.name];
    expect(names[0]).toContain(`web-1 (${process.pid}`);
    expect(names[1]).not.toBe(names[0]);
    const { templates, jobs } = await one.look();
    expect(templates).toMatchObject([{ leader: names[0] }]);
    expect(new Set(jobs[0]?.runs.map(({ server }) => server))).toEqual(new Set(names));
  });

  it('name the method of a leader, and keep the label by which older versions know one', async () => {
    const [one] = [
      await start(redisLock({ url: redis.url }), [Feed]),
      await start(redisLock({ url: redis.url }), [Feed]),
    ];
    await eventually(
      'one follows',
      async () => (await one.watch.lock('feed'))?.queue[0]?.label !== undefined,
    );
    const call = { label: 'LockService.lead', method: 'Feed.listen' };
    expect(await one.watch.lock('feed')).toMatchObject({
      lane: { holders: [call], holds: [{ label: 'Feed.listen' }], waiters: [{ label: 'Feed.listen' }] },
      queue: [call],
    });
    expect((await one.watch.overview('feed.listen')).found).toMatchObject([{ key: 'feed' }]);
  });
});
