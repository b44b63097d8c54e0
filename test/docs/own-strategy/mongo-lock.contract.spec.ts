import { describeLockStrategy } from 'nestjs-distributed-lock/testing';
import { compiledWorker } from '../../support/compiled-worker';
import { DRIVER_OPTIONS, startMongodb, type MongodbServer } from '../../support/servers/mongodb-server';
import { mongoLock } from './mongo-lock';

let mongodb: MongodbServer;
beforeAll(async () => (mongodb = await startMongodb()));
afterAll(() => mongodb.stop());

describeLockStrategy({
  name: 'mongoLock',
  traits: { scope: 'shared', order: 'process', fencing: true },
  create: () => mongoLock(mongodb.url, DRIVER_OPTIONS),
  worker: {
    file: compiledWorker(require.resolve('./mongo-lock.worker')),
    env: () => ({ MONGO_URL: mongodb.url }),
  },
});
