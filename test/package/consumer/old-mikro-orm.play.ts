import 'reflect-metadata';
import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { EntitySchema, MikroORM, RequestContext, Utils } from '@mikro-orm/core';
import { PostgreSqlDriver } from '@mikro-orm/postgresql';
import { Inject, Injectable } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { afterCommit, DistributedLock, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';

class Stock {
  id!: number;
  sold!: number;
}

@Injectable()
class Shop {
  constructor(@Inject(MikroORM) private readonly orm: MikroORM) {}

  @DistributedLock('stock:1', { waitTime: '1m', transaction: false })
  async sell(): Promise<void> {
    (await this.orm.em.findOneOrFail(Stock, 1)).sold += 1;
    await this.orm.em.flush();
  }
}

const SALES = 8;

/** Before 6.3, the ORM's own entity manager doesn't show the transaction of the running code. The data layer refuses these versions. */
export async function play(): Promise<void> {
  const properties = { id: { type: 'number', primary: true }, sold: { type: 'number' } } as const;
  const entities = [new EntitySchema({ class: Stock, properties })];
  const orm = await MikroORM.init({
    driver: PostgreSqlDriver,
    clientUrl: process.env.POSTGRES_URL,
    entities,
  });
  const warnings: string[] = [];
  // On a busy machine, Nest 10 warns that one of its own modules is slow to serialize.
  const note = (line: string) => /ms to serialize/.test(line) || warnings.push(line);
  const strategy = redisLock({ url: process.env.REDIS_URL, prefix: process.env.LOCK_PREFIX });
  const app = await NestFactory.createApplicationContext(
    {
      module: class {},
      imports: [LockModule.forRoot({ strategy })],
      providers: [Shop, { provide: MikroORM, useFactory: () => orm }],
    },
    { logger: { log: () => undefined, warn: note, error: note }, abortOnError: false },
  );
  const { em } = orm;
  const shop = app.get(Shop);
  const isHeld = async () => (await app.get(LockService).inspect('stock:1')).held;
  const inRequest = (work: () => Promise<unknown>) =>
    new Promise((resolve) => RequestContext.create(em, () => resolve(work())));
  try {
    await assert.rejects(
      app.get(LockService).run('a', () => 1),
      /can lose updates.*needs MikroORM 6\.4 or later/,
    );
    await em.execute(
      'CREATE TABLE stock (id int PRIMARY KEY, sold int); INSERT INTO stock VALUES (1, 0), (2, 0)',
    );

    const sellAndGoOn = async (sell = () => shop.sell()) => {
      await sell();
      await sleep(10);
      assert.equal(await isHeld(), true, 'the lock lasts until the commit');
    };
    const byHand = () =>
      em
        .begin()
        .then(() => sellAndGoOn())
        .then(() => em.commit());
    const sales = [() => em.transactional(() => sellAndGoOn()), byHand];
    await Promise.all(Array.from({ length: SALES }, (_, index) => inRequest(sales[index % 2])));
    assert.equal((await em.fork().findOneOrFail(Stock, 1)).sold, SALES);

    const followed: string[] = [];
    const refused = async () => {
      afterCommit(() => followed.push('a rollback'));
      throw new RangeError();
    };
    await assert.rejects(
      inRequest(() => em.transactional(refused)),
      RangeError,
    );
    const updated = await new Promise((resolve, reject) => {
      const follow = () => afterCommit(() => resolve(em.nativeUpdate(Stock, 2, { sold: 1 })));
      inRequest(() => em.transactional(() => shop.sell().then(follow))).catch(reject);
    });
    assert.deepEqual([updated, followed], [1, []]);

    // MikroORM 5 shows no way from a savepoint to its transaction.
    const sellNested = () => em.transactional(() => shop.sell());
    if (Utils.getORMVersion().startsWith('5.')) {
      await assert.rejects(
        inRequest(() => em.transactional(sellNested)),
        /whose commit the library can't see/,
      );
    } else {
      await inRequest(() => em.transactional(() => sellAndGoOn(sellNested)));
    }
    assert.deepEqual(warnings, []);
  } finally {
    await app.close();
    await orm.close(true);
  }
}
