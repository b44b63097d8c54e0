/* oxlint-disable typescript/no-unsafe-call, typescript/no-unsafe-return -- only the consumer has the manual's file */
import 'reflect-metadata';
import assert from 'node:assert/strict';
import { NestFactory } from '@nestjs/core';
import { type ClientSession, createConnection, Schema } from 'mongoose';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { fenced } from './fenced.js';

/** The manual's `fenced()` resolves to the result of its work, which these versions of Mongoose don't pass on. */
export async function play(): Promise<void> {
  const strategy = redisLock({ url: process.env.REDIS_URL, prefix: process.env.LOCK_PREFIX });
  const app = await NestFactory.createApplicationContext(
    { module: class {}, imports: [LockModule.forRoot({ strategy })] },
    { logger: ['error'], abortOnError: false },
  );
  const db = await createConnection(process.env.MONGODB_URL ?? '').asPromise();
  try {
    const products = db.model(
      'Product',
      new Schema({ stock: { type: Number, required: true }, fence: { type: Object, select: false } }),
    );
    const { _id } = await products.create({ stock: 3 });
    const takeOne = async (session: ClientSession) => {
      const product = await products.findById(_id).session(session).orFail();
      product.stock -= 1;
      return (await product.save()).stock;
    };
    const sell = () =>
      app.get(LockService).run('product', () => fenced(products, _id, takeOne), { waitTime: '1m' });
    assert.deepEqual(await Promise.all([sell(), sell(), sell()]), [2, 1, 0]);
  } finally {
    await Promise.all([app.close(), db.close()]);
  }
}
