import { getQueueToken } from '@nestjs/bullmq';
import type { Type } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import type { Queue } from 'bullmq';
import { createLocks, LockEvents, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, Repository } from 'typeorm';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { tablesOf } from './additions';
import { loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const QUEUES = 'docs/guides/queues.md';
const BATCHES = 'docs/guides/batches.md';
const load = loaderOf([QUEUES, BATCHES, README]);
const Exports = load('./exports')['Exports'] as Type<{ start(account: number): Promise<void> }>;
const environment = { ...process.env };

let redis: SharedServer;
let postgres: SharedServer;
const apps: TestingModule[] = [];
const lockedKeys: string[] = [];

const STRATEGIES = {
  redisLock: () => redisLock({ url: redis.url }),
  sqlLock: () => sqlLock({ url: postgres.url }),
  typeormLock: () => typeormLock({ connectTimeout: '1m' }),
};

beforeEach(async () => {
  [redis, postgres] = [await startRedis(), await sharedPostgres()];
  process.env['REDIS_URL'] = redis.url;
  lockedKeys.length = 0;
});
afterEach(async () => {
  await Promise.all(apps.splice(0).map((app) => app.close()));
  await Promise.all([redis.stop(), postgres.stop()]);
  process.env = { ...environment };
});

/** The servers synchronize their tables one after the other, and then start together. */
async function start(
  page: string,
  count: number,
  strategy = STRATEGIES.redisLock,
  options = {},
): Promise<TestingModule> {
  while (apps.length < count) {
    const locks = { strategy: strategy(), transactions: typeormTransactions(), ...options };
    apps.push(await Test.createTestingModule(addedToReadme(page, load, postgres.url, locks)).compile());
  }
  for (const app of apps) app.get(LockEvents).on('acquired', ({ key }) => lockedKeys.push(key));
  await Promise.all(apps.map((app) => app.init()));
  await apps[0].get(DataSource).query(tablesOf(QUEUES).join('').replace('TABLE', '$& IF NOT EXISTS'));
  return apps[0];
}

it.each(Object.entries(STRATEGIES))('seeds once when three servers start, with %s', async (_, strategy) => {
  const app = await start(QUEUES, 3, strategy);
  expect(lockedKeys).toEqual(['seed', 'seed', 'seed']);
  expect(await app.get(DataSource).query('SELECT id FROM stock ORDER BY id')).toEqual([{ id: 1 }, { id: 2 }]);
});

it('packs no more parcels than the stock allows, on two servers', async () => {
  const app = await start(QUEUES, 2);
  const [db, queue] = [app.get(DataSource), app.get<Queue>(getQueueToken('orders'))];
  await db.query('UPDATE stock SET quantity = 5');
  for (let parcel = 0; parcel < 8; parcel += 1)
    await queue.add('pack', { parcel, stock: 1 }, { attempts: 1 });
  await eventually('all have run', async () => (await queue.getJobCountByTypes('completed', 'failed')) === 8);
  expect(await db.query('SELECT FROM parcel')).toHaveLength(5);
  expect(await db.query('SELECT quantity FROM stock WHERE id = 1')).toEqual([{ quantity: 0 }]);
});

it('runs a job that was waiting for its lock at a shutdown', async () => {
  await using other = await createLocks({ strategy: STRATEGIES.redisLock() });
  const lease = await other.acquire('stock:1');
  await (await start(QUEUES, 1)).get<Queue>(getQueueToken('orders')).add('pack', { parcel: 'p1', stock: 1 });
  await eventually('the job waits', async () => (await other.inspect('stock:1')).waiters.length === 1);
  await apps.pop()?.close();
  await lease.release();
  const queue = (await start(QUEUES, 1)).get<Queue>(getQueueToken('orders'));
  expect(await queue.getFailedCount()).toBe(0);
  await eventually('the job is done', async () => (await queue.getCompletedCount()) === 1);
});

it('adds an export with one attempt, whatever the queue’s default', async () => {
  const app = await start(QUEUES, 1);
  const queue = app.get<Queue>(getQueueToken('exports'));
  queue.jobsOpts = { attempts: 3 };
  await app.get(Exports).start(7);
  await eventually('the job is done', async () => (await queue.getCompletedCount()) === 1);
  expect(await queue.getCompleted()).toMatchObject([{ opts: { attempts: 1 } }]);
});

it('lets a second export start once the first one’s server has stopped', async () => {
  const staying = await start(QUEUES, 2, STRATEGIES.redisLock, { shutdownTimeout: 100 });
  const stopping = apps[1];
  const queue = staying.get<Queue>(getQueueToken('exports'));
  await queue.pause();
  await stopping.get(Exports).start(7);
  await expect(staying.get(Exports).start(7)).rejects.toThrow('An export is running.');
  await apps.pop()?.close();
  await staying.get(LockService).run('export:7', () => undefined);
  await staying.get(Exports).start(7);
  expect(await queue.count()).toBe(2);
});

it('releases the lock of an export that ends in an outage', async () => {
  const store = await startRedis();
  const app = await start(QUEUES, 1, () => redisLock({ url: store.url }));
  const [locks, queue] = [app.get(LockService), app.get<Queue>(getQueueToken('exports'))];
  const release = jest.spyOn(locks, 'forceRelease');
  await queue.pause();
  await app.get(Exports).start(7);
  await store.kill();
  await queue.resume();
  await eventually('the export has ended', () => release.mock.calls.length > 0);
  await expect(release.mock.results[0].value).rejects.toMatchObject({ code: 'LOCK_UNAVAILABLE' });
  await store.restart({ keepData: false });
  await eventually('the job has ended', async () => (await queue.getActiveCount()) === 0);
  expect(await queue.getFailedCount()).toBe(0);
  await locks.run('export:7', () => undefined);
  await apps.pop()?.close();
  await store.stop();
});

it('sells a stock in batches to the buyers of two servers', async () => {
  const db = (await start(BATCHES, 2)).get(DataSource);
  await db.query('INSERT INTO stock VALUES (1, 25)');
  const reads = jest.spyOn(Repository.prototype, 'findOneByOrFail');
  const FlashSale = load('./flash-sale')['FlashSale'] as Type<{
    buy(id: number, quantity: number): Promise<string>;
  }>;
  const answers = await Promise.all(
    Array.from({ length: 40 }, (_, buyer) => apps[buyer % 2].get(FlashSale).buy(1, 2)),
  );
  expect(answers.filter((answer) => answer === 'sold')).toHaveLength(12);
  expect(await db.query('SELECT quantity FROM stock')).toEqual([{ quantity: 1 }]);
  expect(reads.mock.calls.length).toBeLessThan(40);
});
