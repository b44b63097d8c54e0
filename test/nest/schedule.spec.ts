import { Injectable, Module, type INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, Interval, ScheduleModule } from '@nestjs/schedule';
import {
  DistributedLock,
  ExclusiveJob,
  LockEvents,
  LockModule,
  memoryLock,
  LockService,
} from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';
import { Turnstile } from './turnstile';

const turnstile = new Turnstile();

@Injectable()
class Jobs {
  @Cron('* * * * * *')
  @ExclusiveJob('cron-above')
  async cronAbove(): Promise<void> {
    await turnstile.pass();
  }

  @ExclusiveJob('cron-below')
  @Cron('* * * * * *')
  async cronBelow(): Promise<void> {
    await turnstile.pass();
  }

  @Interval(10)
  @ExclusiveJob('interval-above')
  async intervalAbove(): Promise<void> {
    await turnstile.pass();
  }

  /** This lock waits instead of skipping, so ticks queue. */
  @DistributedLock('interval-below', { holdAtLeast: 0 })
  @Interval(10)
  async intervalBelow(): Promise<void> {
    await turnstile.pass();
  }
}

@Module({
  imports: [ScheduleModule.forRoot(), LockModule.forRoot({ strategy: memoryLock() })],
  providers: [Jobs],
})
class App {}

describe('a locked job of @nestjs/schedule', () => {
  it('skips its tick while another server runs it, with @Cron and @Interval', async () => {
    const app = await NestFactory.createApplicationContext(App, { logger: false, abortOnError: false });
    const keys = ['cron-above', 'cron-below', 'interval-above', 'interval-below'];
    try {
      await Promise.all(keys.map((key) => expectNoRunWhileHeld(app, key)));
      expect(turnstile.intruders.filter((intruder) => intruder.startsWith('no lock'))).toEqual([]);
    } finally {
      await app.close();
    }
  });
});

async function expectNoRunWhileHeld(app: INestApplicationContext, key: string): Promise<void> {
  const locks = app.get(LockService);
  let ticks = 0;
  let runs = 0;
  app.get(LockEvents).on('waiting', (event) => (ticks += Number(event.key === key)));
  app.get(LockEvents).on('acquired', (event) => {
    if (event.label.startsWith('Jobs.') && event.key === key) runs += 1;
  });

  // Jobs tick as soon as the application runs, so this call may have to wait for one.
  const lease = await locks.acquire(key);
  const [ticksBefore, runsBefore] = [ticks, runs];
  await eventually(`two more ticks of ${key}`, () => ticks >= ticksBefore + 2);
  expect(runs).toBe(runsBefore);
  await lease.release();
  await eventually(`the next run of ${key}`, () => runs > runsBefore);
}
