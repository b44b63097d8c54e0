import { runContractWorker } from 'nestjs-distributed-lock/testing';
import { mongoLock } from './mongo-lock.js';

runContractWorker(() => mongoLock(process.env['MONGO_URL'] ?? ''));
