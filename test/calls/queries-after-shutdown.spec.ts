import { randomUUID } from 'node:crypto';
import { Test } from '@nestjs/testing';
import {
  createLocks,
  LockModule,
  LockService,
  LockUnavailableError,
  memoryLock,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, sharedRedis, type SharedServer } from '../support/servers/shared-server';

const key = `export:${randomUUID()}`;

const askAll = (locks: LockService): Promise<unknown>[] => [
  locks.list(),
  locks.jobs(),
  locks.forgetJob(key),
  locks.inspect(key),
  locks.forceRelease(key),
  locks.forceRelease(key, { token: 1 }),
];

const errorsOf = (locks: LockService): Promise<unknown[]> =>
  Promise.all(askAll(locks).map((answer) => answer.catch((error: unknown) => error)));

describe.each([
  ['redisLock', sharedRedis, (url: string) => redisLock({ url })],
  ['sqlLock', sharedPostgres, (url: string) => sqlLock({ url, timeout: 60_000 })],
])('a query of %s', (_, open, strategyAt) => {
  let server: SharedServer;

  beforeAll(async () => (server = await open()));
  afterAll(() => server.stop());

  it('works until the store is closed, and then names the shutdown', async () => {
    const imports = [LockModule.forRoot({ strategy: strategyAt(server.url) })];
    const app = await (await Test.createTestingModule({ imports }).compile()).init();
    const locks = app.get(LockService);
    await app.get(LockModule).beforeApplicationShutdown();
    await Promise.all(askAll(locks)).finally(() => app.close());

    for (const error of await errorsOf(locks)) {
      expect(error).toMatchObject({ code: 'LOCK_UNAVAILABLE' });
      expect(String(error)).toContain('the application is shutting down');
    }
    await expect(locks.inspect(key)).rejects.toMatchObject({ key, strategy: 'default' });
    await expect(locks.list({ limit: 0 })).rejects.toMatchObject({ code: 'LOCK_CONFIGURATION' });
  });
});

it('names an outage while the shutdown has not closed the store', async () => {
  const redis = await startRedis();
  const imports = [LockModule.forRoot({ strategy: redisLock({ url: redis.url }) })];
  const app = await (await Test.createTestingModule({ imports }).compile()).init();
  await app.get(LockModule).beforeApplicationShutdown();
  await redis.stop();
  const jobs = app.get(LockService).jobs();
  await expect(jobs.finally(() => app.close())).rejects.toThrow("Redis can't be reached");
});

it('still answers after the shutdown if the store needs no connection', async () => {
  const locks = await createLocks({ strategy: memoryLock() });
  await locks.close();
  expect(await Promise.all(askAll(locks))).toMatchObject([
    { locks: [] },
    [],
    false,
    { held: false },
    false,
    false,
  ]);
});

it("keeps the error's class and cause from an application's own strategy", async () => {
  class StoreError extends LockUnavailableError {}
  const cause = new Error('The client is closed.');
  const own = new StoreError('it is closed.');
  const strategy = () => ({
    acquire: () => Promise.reject(own),
    inspect: () => Promise.reject(own),
    forceRelease: () => Promise.reject(new LockUnavailableError('it is closed.', { cause })),
  });
  const locks = await createLocks({ strategy });
  await locks.close();
  await expect(locks.forceRelease(key)).rejects.toHaveProperty('cause', cause);
  await expect(locks.inspect(key)).rejects.toBe(own);
});
