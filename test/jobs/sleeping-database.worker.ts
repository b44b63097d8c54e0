import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { TypeOrmModule } from '@nestjs/typeorm';
import {
  ExclusiveJob,
  LockBusyError,
  LockEvents,
  LockModule,
  LockStrategyProvider,
  type LockRequest,
  type StrategyLease,
} from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { typeOf } from '../support/typeorm/lock-data-source';

/**
 * A server with an hourly job. Its arguments are a strategy and the address of its database. Its parent sends it a full hour, and it
 * sets its clock to just before that. It tells its parent how each try to claim that tick ends, and what becomes of the job.
 */
const [strategy = '', url = ''] = process.argv.slice(2);
const tell = (what: string, tick?: number): boolean | undefined => process.send?.([what, tick]);
let shift = 0;

globalThis.Date = class ShiftedDate extends Date {
  constructor(...time: [] | [number]) {
    super(time.length === 0 ? ShiftedDate.now() : time[0]);
  }

  static override now(): number {
    return super.now() + shift;
  }
} as DateConstructor;

@Injectable()
class Report {
  @Cron('0 * * * *', { name: 'report', timeZone: 'UTC', disabled: true })
  // On a busy machine, the run's own lock may need a second try.
  @ExclusiveJob('report', { waitTime: 60_000 })
  async write(): Promise<void> {
    tell('runs', Math.floor(Date.now() / 3_600_000) * 3_600_000);
  }
}

@Module({
  imports: [
    ...(strategy === 'typeorm' ? [TypeOrmModule.forRoot({ type: typeOf(url), url })] : []),
    LockModule.forRoot({ strategy: strategy === 'typeorm' ? typeormLock() : sqlLock({ url }) }),
    ScheduleModule.forRoot(),
  ],
  providers: [Report],
})
class Server {}

async function main(): Promise<void> {
  const app = await NestFactory.createApplicationContext(Server, { logger: false });
  app.get(LockEvents).on('released', () => tell('released'));

  const store = app.get(LockStrategyProvider).get('default');
  const acquire = store.acquire.bind(store);
  store.acquire = (request: LockRequest): Promise<StrategyLease> => {
    const tick = Number(/^@tick:(\d+)/.exec(request.key)?.[1]);
    const trying = acquire(request);
    trying.then(
      () => tell('answered', tick),
      (error) => tell(error instanceof LockBusyError ? 'answered' : 'unanswered', tick),
    );
    return trying;
  };

  const cron = app.get(SchedulerRegistry).getCronJob('report');
  process.on('message', (tick: number) => {
    do {
      void cron.stop();
      shift += tick - 200 - Date.now();
      cron.start();
    } while (Date.now() >= tick);
  });
  process.on('disconnect', () => process.exit());
  tell('ready');
}

void main();
