import { redisLock } from 'nestjs-distributed-lock/redis';
import { describeLockStrategy } from 'nestjs-distributed-lock/testing';
import { locksIn } from './leftovers/redis-leftovers';
import { compiledWorker } from '../support/compiled-worker';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { WITHOUT_SHARDS } from '../support/redis-locks';

let server: RedisServer;

beforeAll(async () => (server = await startRedis({ args: WITHOUT_SHARDS })));

afterAll(() => server.stop());

/** The cases that depend on messages. All others are the same as on any other server. */
const DEPENDS_ON_MESSAGES =
  /^(loses no update|stops waiting and|serves|skips|hands off|ignores a grant|can be released|grants|leaves)/;

describeLockStrategy(
  {
    name: 'redisLock on a Redis without sharded channels',
    traits: { scope: 'shared', order: 'strict', fencing: true, limits: true },
    create: () => redisLock({ url: server.url }),
    leftovers: () => locksIn([server.url]),
    worker: {
      file: compiledWorker(require.resolve('./redis.worker')),
      env: () => ({ LOCK_REDIS_URL: server.url }),
    },
  },
  {
    describe,
    afterEach,
    afterAll,
    it: (title, body, limit) => {
      if (DEPENDS_ON_MESSAGES.test(title)) it(title, body, limit);
    },
  },
);
