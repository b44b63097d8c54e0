import 'reflect-metadata';
import { EntitySchema, MikroORM, RequestContext } from '@mikro-orm/core';
import { PostgreSqlDriver } from '@mikro-orm/postgresql';
import { Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { processorTime, serve } from '../workers/worker';

export interface EntitiesInput {
  readonly url: string;
  /** Without it, the process never loads the library. */
  readonly redisUrl: string | undefined;
  readonly rows: number;
}

/** Milliseconds per call. */
export interface CallCost {
  readonly time: number;
  readonly processor: number;
}

class Stock {
  id!: number;
  sold!: number;
  note!: string;
}

const CALLS = 10;

let orm: MikroORM;
let call = (work: () => Promise<void>): Promise<void> => orm.em.transactional(work);

async function useLibrary(url: string): Promise<void> {
  const { LockModule, LockService } = await import('nestjs-distributed-lock');
  const { redisLock } = await import('nestjs-distributed-lock/redis');
  const { mikroOrmTransactions } = await import('nestjs-distributed-lock/mikro-orm');
  @Module({
    imports: [
      LockModule.forRoot({
        strategy: redisLock({ url, afterRestart: 'seen' }),
        transactions: mikroOrmTransactions(),
      }),
    ],
    providers: [{ provide: MikroORM, useValue: orm }],
  })
  class Shop {}
  const locks = (
    await NestFactory.createApplicationContext(Shop, { logger: false, abortOnError: false })
  ).get(LockService);
  call = (work) => locks.run('stock:1', work, { transaction: true });
}

serve({
  async open({ url, redisUrl, rows }: EntitiesInput) {
    const tableName = redisUrl === undefined ? 'plain_stock' : 'locked_stock';
    const properties = {
      id: { type: 'integer', primary: true },
      sold: { type: 'integer' },
      note: { type: 'string' },
    };
    const ofLibrary =
      redisUrl === undefined ? [] : [(await import('nestjs-distributed-lock/mikro-orm')).LockTableSchema];
    const entities = [new EntitySchema({ class: Stock, tableName, properties }), ...ofLibrary];
    orm = await MikroORM.init({ driver: PostgreSqlDriver, clientUrl: url, entities });
    await orm.schema.create();
    await orm.em
      .getConnection()
      .execute(`INSERT INTO ${tableName} SELECT n, 0, 'note' FROM generate_series(1, ${rows}) n; ANALYZE`);
    if (redisUrl !== undefined) await useLibrary(redisUrl);
  },
  /** Each request loads the rows, and then sells one article. Only the sale is measured. */
  async measure(rows: number): Promise<CallCost> {
    const { em } = orm;
    const sold = async (): Promise<number> => (await em.fork().findOneOrFail(Stock, 1)).sold;
    const [before, cost] = [await sold(), { time: 0, processor: 0 }];
    for (let done = 0; done < CALLS; done += 1) {
      await RequestContext.create(em, async () => {
        await em.find(Stock, { id: { $lte: rows } });
        const [startedAt, used] = [performance.now(), processorTime()];
        await call(async () => void ((await em.findOneOrFail(Stock, 1)).sold += 1));
        cost.time += (performance.now() - startedAt) / CALLS;
        cost.processor += (processorTime() - used) / CALLS;
      });
    }
    if ((await sold()) !== before + CALLS) throw new Error('A sale was not stored.');
    return cost;
  },
});
