import { createRequire } from 'node:module';
import { Test } from '@nestjs/testing';
import type { Redis } from 'ioredis';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { replaceLocks } from 'nestjs-distributed-lock/testing';

const RedisMock = createRequire(__filename)('ioredis-mock') as typeof Redis;

it.each([
  ['redisLock with ioredis-mock', () => redisLock({ client: new RedisMock() })],
  ['quorumLock with ioredis-mock', () => quorumLock({ nodes: [1, 2, 3].map(() => new RedisMock()) })],
  ['sqlLock with a mocked pool', () => sqlLock({ pool: { query: jest.fn() } })],
])('replaceLocks replaces %s', async (_title, strategy) => {
  const builder = Test.createTestingModule({ imports: [LockModule.forRoot({ strategy: strategy() })] });
  const locks = replaceLocks(builder);
  const app = await (await builder.compile()).init();
  const isHeld = await app.get(LockService).run('stock:1', () => locks.isHeld('stock:1'));
  await app.close();
  expect(isHeld).toBe(true);
});
