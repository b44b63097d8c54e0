import { once } from 'node:events';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { ORMS } from '../support/orms/orms';

/** A server that says when it is ready, and gets orders: a number of buyers, `pause` or `close`. It answers how each has ended. */
async function serve(name: keyof typeof ORMS, database: string, redis: string): Promise<void> {
  const orm = await ORMS[name](database);

  @Injectable()
  class Shop {
    @DistributedLock('stock:1', { transaction: true, waitTime: 120_000 })
    sell(): Promise<boolean> {
      return orm.add(-1);
    }

    /** Reports its read, and writes when it is told to. */
    @DistributedLock('stock:1', { transaction: true, ttl: 1_000 })
    sellSlowly(): Promise<boolean> {
      return orm.add(-1, undefined, () => (process.send?.('read'), once(process, 'message')));
    }
  }

  @Module({
    imports: [LockModule.forRoot({ strategy: redisLock({ url: redis }), transactions: orm.transactions() })],
    providers: [Shop, orm.provider],
  })
  class ShopModule {}

  const app = await NestFactory.createApplicationContext(ShopModule, { logger: false, abortOnError: false });
  const shop = app.get(Shop);
  // As a guard would, each request reads the stock before the lock.
  const buy = () => orm.request(() => orm.add(0).then(() => shop.sell()));
  process.send?.('ready');
  for (;;) {
    const [order] = (await once(process, 'message')) as [number | 'pause' | 'close'];
    if (order === 'close') break;
    const answer =
      order === 'pause'
        ? await shop.sellSlowly().catch(({ code }: { code: string }) => code)
        : (await Promise.all(Array.from({ length: order }, buy))).filter(Boolean).length;
    process.send?.(answer);
  }
  await app.close();
  await orm.close();
  process.send?.('closed');
}

const [name, database = '', redis = ''] = (process.env.SELLER ?? '').split(' ');
void serve(name as keyof typeof ORMS, database, redis);
