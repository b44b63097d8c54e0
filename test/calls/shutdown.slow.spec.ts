import { setTimeout as pause } from 'node:timers/promises';
import { getQueueToken, BullModule, Processor, WorkerHost } from '@nestjs/bullmq';
import { Inject, Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Interval, ScheduleModule } from '@nestjs/schedule';
import { getDataSourceToken, TypeOrmModule } from '@nestjs/typeorm';
import { Queue, type Job } from 'bullmq';
import { DistributedLock, ExclusiveJob, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { DATABASES, LockBench } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

/** Failures of the scheduled job. */
const failures: unknown[] = [];

@Injectable()
class Schedule {
  constructor(@Inject(getDataSourceToken()) private readonly dataSource: DataSource) {}

  /** Keeps the shutdown waiting, so that the other job begins again meanwhile. */
  @Interval(20)
  @ExclusiveJob('long')
  long(): Promise<void> {
    return pause(700);
  }

  @Interval(20)
  @ExclusiveJob('saved', { transaction: true })
  async save(): Promise<void> {
    try {
      await pause(300);
      await this.dataSource.manager.insert(Order, { buyer: 'schedule' });
    } catch (error) {
      failures.push(error);
    }
  }
}

@Processor('orders', { concurrency: 5 })
class OrdersProcessor extends WorkerHost {
  constructor(@Inject(getDataSourceToken()) private readonly dataSource: DataSource) {
    super();
  }

  @DistributedLock('stock:<job.data.sku>', { transaction: true })
  override async process(job: Job<{ readonly sku: number; readonly duration: number }>): Promise<void> {
    await pause(job.data.duration);
    await this.dataSource.manager.insert(Order, { buyer: 'queue' });
  }
}

describe.each(DATABASES)('the shutdown of an application with data on $database', (database) => {
  let bench: LockBench;
  let redis: RedisServer;

  beforeAll(async () => {
    redis = await startRedis();
    bench = await LockBench.open(database.start);
  });
  afterAll(async () => {
    await bench?.close();
    await redis?.stop();
  });

  it('fails no job of a queue or a schedule', async () => {
    const { url } = bench.server;
    const type = url.startsWith('postgres') ? ('postgres' as const) : ('mariadb' as const);
    const connection = { host: redis.host, port: redis.port, maxRetriesPerRequest: null };
    @Module({
      imports: [
        TypeOrmModule.forRoot({ type, url, entities: [Stock, Order] }),
        LockModule.forRoot({
          strategy: redisLock({ url: redis.url }),
          transactions: typeormTransactions(),
          defaults: { transaction: false },
        }),
        // Nest closes the last module first.
        ScheduleModule.forRoot(),
        BullModule.forRoot({ connection }),
        BullModule.registerQueue({ name: 'orders' }),
      ],
      providers: [OrdersProcessor, Schedule],
    })
    class App {}
    const app = await NestFactory.createApplicationContext(App, { logger: false, abortOnError: false });
    // One in fifty takes a second, and the others share three keys.
    const jobs = Array.from({ length: 3_000 }, (_, place) => ({
      name: 'pack',
      data: place % 50 === 49 ? { sku: 100 + place, duration: 1_000 } : { sku: place % 3, duration: 0 },
    }));
    await app.get<Queue>(getQueueToken('orders')).addBulk(jobs);
    await pause(400);
    await app.close();

    const queue = new Queue('orders', { connection });
    const counts = await queue.getJobCounts('failed', 'active', 'waiting');
    await queue.close();
    expect(counts).toMatchObject({ failed: 0, active: 0 });
    expect(counts['waiting']).toBeGreaterThan(0);
    expect(failures).toEqual([]);
  });
});
