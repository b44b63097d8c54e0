import { ConsoleLogger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { printed } from '../support/printed';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

let redis: RedisServer;

beforeAll(async () => (redis = await startRedis()));
afterAll(() => redis.stop());

it.each([
  ['names a call that still runs', false],
  ['names no call that has ended, and whose release is on its way', true],
])('the shutdown %s', async (key, ends) => {
  const imports = [LockModule.forRoot({ strategy: redisLock({ url: redis.url }), shutdownTimeout: 0 })];
  const module = await Test.createTestingModule({ imports }).setLogger(new ConsoleLogger()).compile();
  const app = await module.init();
  const [began, finished] = [gate(), gate()];
  const call = app.get(LockService).run(key, () => (began.open(), finished.passed), { waitTime: '1m' });
  await began.passed;
  // Nest waits for its requests after this hook.
  await app.get(LockModule).beforeApplicationShutdown();
  if (ends) {
    finished.open();
    await call;
  }
  await app.close();
  expect(printed().includes('The shutdown ends the locks of LockService.run')).toBe(!ends);
});
