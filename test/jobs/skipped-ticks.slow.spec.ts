/** A rare job that loses a tick says so, on real stores. once-per-tick.slow.spec.ts has the rule for frequent jobs. */
import { ConsoleLogger, Injectable } from '@nestjs/common';
import { Cron, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { Test, type TestingModule } from '@nestjs/testing';
import { CronTime } from 'cron';
import {
  ExclusiveJob,
  LockEvents,
  LockModule,
  LockService,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { Masters } from '../support/masters';
import { printed } from '../support/printed';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

let bench: LockBench;
let masters: Masters;
const apps: TestingModule[] = [];
/** How the servers' ticks have ended. */
let ends: string[];

@Injectable()
class Ledger {
  @Cron('0 0 0 29 2 *', { name: 'close' })
  @ExclusiveJob('ledger')
  close(): Promise<void> {
    return Promise.resolve(void ends.push('ran'));
  }
}

beforeAll(
  async () => ([bench, masters] = await Promise.all([LockBench.open(anyPostgres), Masters.start(3)])),
);
afterAll(() => Promise.all([bench.close(), masters.stop()]));
afterEach(() => Promise.all(apps.splice(0).map((app) => app.close())));

async function start(strategy: LockStrategyFactory): Promise<TestingModule> {
  const app = await Test.createTestingModule({
    imports: [ScheduleModule.forRoot(), LockModule.forRoot({ strategy, shutdownTimeout: 0 })],
    providers: [Ledger, { provide: DataSource, useValue: await bench.openDataSource() }],
  })
    .setLogger(new ConsoleLogger())
    .compile();
  apps.push(await app.init());
  app.get(LockEvents).on('skipped', () => void ends.push('skipped'));
  return app;
}

/** Gives all servers a daily tick that is due soon. */
async function tick(): Promise<readonly string[]> {
  ends = [];
  const at = new Date(Date.now() + 2_500);
  for (const app of apps) {
    const job = app.get(SchedulerRegistry).getCronJob('close');
    // The scheduler drops a tick whose timer is late.
    job.threshold = 600_000;
    job.setTime(new CronTime(`${at.getUTCSeconds()} ${at.getUTCMinutes()} ${at.getUTCHours()} * * *`, 'UTC'));
  }
  await eventually('all servers have had the tick', () => ends.length === apps.length);
  return ends.sort();
}

it.each<[string, () => LockStrategyFactory]>([
  ['redisLock', () => redisLock({ url: masters.urls[0] })],
  ['quorumLock', () => quorumLock({ nodes: masters.urls, nodeTimeout: '30s' })],
  ['sqlLock', () => sqlLock({ url: bench.server.url })],
  ['typeormLock', () => typeormLock()],
])('one server logs a daily tick whose key a request holds, with %s', async (_, strategy) => {
  const [first] = [await start(strategy()), await start(strategy())];
  expect(await tick()).toEqual(['ran', 'skipped']);
  expect(printed()).not.toContain('skips its tick');

  const lease = await first.get(LockService).acquire('ledger', { waitTime: '1m', ttl: '10m' });
  expect(await tick()).toEqual(['skipped', 'skipped']);
  await lease.release();
  expect(printed().match(/Ledger\.close skips its tick .* "ledger" is held.* waitTime/g)).toHaveLength(1);
});
