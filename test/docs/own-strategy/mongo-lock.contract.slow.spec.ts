import { describeLockStrategy, type TestRunner } from 'nestjs-distributed-lock/testing';
import { compiledWorker } from '../../support/compiled-worker';
import { DRIVER_OPTIONS, startMongodb, type MongodbServer } from '../../support/servers/mongodb-server';
import { mongoLock } from './mongo-lock';

let mongodb: MongodbServer;
beforeAll(async () => (mongodb = await startMongodb()));
afterAll(() => mongodb.stop());

/** These take half of the time, and the other stores of `leaseLock()` run them. `LOCK_CONTRACT_SCALE=1` adds them here. */
const REPEATS = /times without a pause|in \d+ races/;
const runner: TestRunner = {
  describe,
  afterEach,
  afterAll,
  notRun: (globalThis as Partial<TestRunner>).notRun,
  it: (title, body, limit) => {
    if (process.env.LOCK_CONTRACT_SCALE !== undefined || !REPEATS.test(title)) it(title, body, limit);
  },
};

describeLockStrategy(
  {
    name: 'mongoLock',
    traits: { scope: 'shared', order: 'process', fencing: true },
    create: () => mongoLock(mongodb.url, DRIVER_OPTIONS),
    worker: {
      file: compiledWorker(require.resolve('./mongo-lock.worker')),
      env: () => ({ MONGO_URL: mongodb.url }),
    },
  },
  runner,
);
