import { createLocks, type Locks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { beforeTimer } from '../support/before-timer';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

let redis: RedisServer;
let locks: Locks;
let story: string[];

beforeAll(async () => (redis = await startRedis()));
beforeEach(async () => {
  story = [];
  locks = await createLocks({ strategy: redisLock({ url: redis.url }) });
  for (const name of ['released', 'releaseFailed'] as const) locks.events.on(name, () => story.push(name));
});
afterEach(() => locks.close());
afterAll(() => redis.stop());

describe('with redisLock(), a non-waiting call', () => {
  it.each([
    ['returns', () => Promise.resolve()],
    ['throws', () => Promise.reject(new Error('failed'))],
  ])('%s after its release is confirmed, or its time is over', async (_, work) => {
    const startedAt = performance.now();
    await locks.run(['a', 'b'], work, { waitTime: 0 }).catch(() => undefined);
    expect(story.length === 2 || performance.now() - startedAt > 240).toBe(true);
  });

  it('keeps its result if Redis does not confirm the release', async () => {
    const call = locks.run('c', () => (redis.pause(), 'sold'), { waitTime: 0 });
    expect(await beforeTimer(1_500, call).finally(() => redis.resume())).toBe('sold');
  });
});

it('lets a waiting call return before its release is confirmed', async () => {
  await locks.run('d', () => undefined);
  expect(story).toEqual([]);
});
