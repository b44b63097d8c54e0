import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { TypeOrmModule } from '@nestjs/typeorm';
import { ExclusiveJob, LockEvents, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { typeOf } from '../support/typeorm/lock-data-source';

/**
 * A server with a job that ticks every second. Its arguments are a strategy, the address of its store, and how late its clock
 * is. It tells its parent the ticks that it fires and what becomes of them, and starts and stops its cron when told to.
 */
const [strategy = '', url = '', late = ''] = process.argv.slice(2);
const tell = (...report: unknown[]): boolean | undefined => process.send?.(report);

globalThis.Date = class LateDate extends Date {
  constructor(...time: [] | [number]) {
    super(time.length === 0 ? LateDate.now() : time[0]);
  }

  static override now(): number {
    return super.now() - Number(late);
  }
} as DateConstructor;

@Injectable()
class Report {
  @Cron('* * * * * *', { name: 'report', disabled: true })
  @ExclusiveJob('report')
  async write(): Promise<void> {
    tell('runs');
    throw new Error('A failed run uses up its tick, too.');
  }
}

const STRATEGIES = {
  redis: () => redisLock({ url }),
  sql: () => sqlLock({ url }),
  typeorm: () => typeormLock({ connectTimeout: 60_000 }),
};

@Module({
  imports: [
    ...(strategy === 'typeorm' ? [TypeOrmModule.forRoot({ type: typeOf(url), url })] : []),
    LockModule.forRoot({ strategy: STRATEGIES[strategy as keyof typeof STRATEGIES]() }),
    ScheduleModule.forRoot(),
  ],
  providers: [Report],
})
class Server {}

async function main(): Promise<void> {
  const app = await NestFactory.createApplicationContext(Server, { logger: false });
  for (const name of ['released', 'skipped', 'busy', 'unavailable'] as const)
    app.get(LockEvents).on(name, () => tell(name));
  const cron = app.get(SchedulerRegistry).getCronJob('report');
  cron.addCallback(() => void tell('fires', Math.floor(Number(cron.lastDate()) / 1_000)));
  process.on('message', (order: 'start' | 'stop') => {
    void cron[order]();
    tell(order);
  });
  process.on('disconnect', () => process.exit());
  tell('ready');
}

void main();
