import assert from 'node:assert/strict';
import { NestFactory } from '@nestjs/core';
import { createObserveModule } from '@nestjs/observe';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import type { Scenes } from '../scene';

export const SCENES: Scenes = {
  async 'rolls back through a data source that @nestjs/observe has made a proxy'({ postgres, redis: [url] }) {
    const imports = [
      TypeOrmModule.forRoot({ type: 'postgres', url: postgres, synchronize: true, autoLoadEntities: true }),
      LockModule.forRoot({ strategy: redisLock({ url }), transactions: typeormTransactions() }),
    ];
    const options = {
      logger: false,
      abortOnError: false,
      instrument: createObserveModule().ObserveInstrument,
    } as const;
    const app = await NestFactory.createApplicationContext({ module: class {}, imports }, options);
    try {
      const db = app.get(DataSource);
      await db.query('CREATE TABLE proxied_note (id integer)');
      const write = async () => {
        await db.query('INSERT INTO proxied_note VALUES (1)');
        throw new Error('refused');
      };
      await assert.rejects(
        app.get(LockService).run('notes', write, { transaction: true, waitTime: '1m' }),
        /refused/,
      );
      assert.deepEqual(await db.query('SELECT id FROM proxied_note'), []);
    } finally {
      await app.close();
    }
  },

  async 'replaces a strategy whose client is a mock'() {
    const builder = Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: redisLock({ client: { options: {} } as never }) })],
    });
    const locks = replaceLocks(builder);
    const app = await (await builder.compile()).init();
    const isHeld = await app.get(LockService).run('stock:1', () => locks.isHeld('stock:1'));
    await app.close();
    assert.equal(isHeld, true);
  },
};
