import { setImmediate as nextTurn } from 'node:timers/promises';
import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { getDataSourceToken } from '@nestjs/typeorm';
import { DistributedLock, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { withWaitSignal } from '../../libs/lock/src/core/context/request-abort-signal';
import { openDataSource } from '../support/typeorm/lock-data-source';
import { Order, Stock } from '../support/typeorm/stock.entity';

/** What a server tells. `sold`, `sold out` and `hung up` are answers to a buyer. */
export type Told = readonly [what: string, value?: string | number];

const tell = (...told: Told) => process.send?.(told);

/** Whether its next run stops between its writes, for the test to kill it there. */
let hangs = false;

@Injectable()
class Shop {
  @DistributedLock('stock:<id>', { transaction: true, batch: 8, waitTime: 120_000, ttl: 3_000 })
  async sell(id: number, buyers: string[]): Promise<Told[]> {
    const { quantity } = await Stock.findOneByOrFail({ id });
    const lucky = buyers.slice(0, quantity);
    if (lucky.length > 0) await Order.insert(lucky.map((buyer) => ({ buyer })));
    tell('run', buyers.length);
    if (hangs) await new Promise(() => tell('hangs'));
    await Stock.update({ id }, { quantity: quantity - lucky.length });
    return buyers.map((buyer, index) => [index < quantity ? 'sold' : 'sold out', buyer]);
  }
}

/** Buys until the chairs are sold out. Every third buyer hangs up after a moment. */
async function buy(shop: Shop, index: number): Promise<void> {
  for (let count = index; ; count += 1) {
    const buyer = `${process.pid}.${index}.${count}`;
    const signal = count % 3 === 2 ? AbortSignal.timeout(count % 20) : undefined;
    try {
      const answers = await withWaitSignal(
        () => signal,
        () => shop.sell(1, [buyer]),
      );
      if (answers.length !== 1 || answers[0][1] !== buyer) tell('wrong answer', buyer);
      tell(answers[0][0], buyer);
      if (answers[0][0] === 'sold out') return;
    } catch (error) {
      tell(error === signal?.reason ? 'hung up' : 'failed', buyer);
      await nextTurn();
    }
  }
}

/** Bytes per waiting call, with the caller's own list and promise. */
async function weigh(shop: Shop, locks: LockService): Promise<number> {
  const heap = () => (global.gc?.(), process.memoryUsage().heapUsed);
  await locks.acquire('stock:1', { ttl: 120_000 });
  const before = heap();
  const calls = Array.from({ length: 10_000 }, () => shop.sell(1, ['ann']));
  await nextTurn();
  return (heap() - before) / calls.length;
}

async function serve(database: string, redis: string | undefined): Promise<void> {
  const dataSource = await openDataSource(database);
  const strategy = redis ? redisLock({ url: redis }) : typeormLock({ resources: { stock: Stock } });

  @Module({
    imports: [LockModule.forRoot({ strategy, transactions: typeormTransactions() })],
    providers: [Shop, { provide: getDataSourceToken(), useValue: dataSource }],
  })
  class ShopModule {}

  const app = await NestFactory.createApplicationContext(ShopModule, { logger: ['error'] });
  const shop = app.get(Shop);
  process.on('disconnect', () => process.exit());
  process.on('message', (command) => {
    if (command === 'weigh') void weigh(shop, app.get(LockService)).then((bytes) => tell('bytes', bytes));
    if (command !== 'sell' && command !== 'sell, then hang') return;
    const callers = Array.from({ length: 20 }, (_, index) => buy(shop, index));
    if (command === 'sell, then hang') void shop.sell(1, []).finally(() => (hangs = true));
    void Promise.all(callers).then(() => tell('done'));
  });
  tell('ready');
}

void serve(process.env.SELLER_DATABASE_URL ?? '', process.env.SELLER_REDIS_URL);
