import { Cron, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { CronTime } from 'cron';
import { ExclusiveJob, LockEvents, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';

it('runs a tick once that is due in the grace period of a restarted Redis', async () => {
  const redis = await startRedis();
  const outcomes: string[] = [];
  class Job {
    @Cron('0 2 29 2 *', { name: 'job' })
    @ExclusiveJob('job')
    async run(): Promise<void> {
      outcomes.push('ran');
    }
  }
  const start = async () => {
    const imports = [
      ScheduleModule.forRoot(),
      LockModule.forRoot({ strategy: redisLock({ url: redis.url }) }),
    ];
    return (await Test.createTestingModule({ imports, providers: [Job] }).compile()).init();
  };
  const apps = [await start(), await start()];
  try {
    await redis.restart({ keepData: true });
    const due = new Date(Date.now() + 4_000);
    for (const app of apps) {
      app.get(LockEvents).on('skipped', () => outcomes.push('skipped'));
      app.get(SchedulerRegistry).getCronJob('job').setTime(new CronTime(due));
    }
    await eventually('both servers have decided', () => outcomes.length === 2);
    expect(outcomes.sort()).toEqual(['ran', 'skipped']);
  } finally {
    for (const app of apps) await app.close();
    await redis.stop();
  }
});
