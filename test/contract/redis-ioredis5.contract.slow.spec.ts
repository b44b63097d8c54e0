import { randomUUID } from 'node:crypto';
import { Redis as Redis5 } from 'ioredis5';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { describeLockStrategy } from 'nestjs-distributed-lock/testing';
import { locksIn } from './leftovers/redis-leftovers';
import { compiledWorker } from '../support/compiled-worker';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';

const prefix = `test-${randomUUID()}`;
let server: SharedServer;

beforeAll(async () => (server = await sharedRedis()));

afterAll(() => server.stop());

describeLockStrategy({
  name: 'redisLock with a client of ioredis 5',
  traits: { scope: 'shared', order: 'strict', fencing: true, limits: true },
  create: () => {
    const client = new Redis5(server.url);
    return { factory: redisLock({ client, prefix }), dispose: async () => client.disconnect() };
  },
  leftovers: () => locksIn([server.url], prefix),
  worker: {
    file: compiledWorker(require.resolve('./redis-topologies.worker')),
    env: () => ({ LOCK_IOREDIS: '5', LOCK_REDIS_URL: server.url, LOCK_PREFIX: prefix }),
  },
});
